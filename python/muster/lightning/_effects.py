"""The effects of ``training_step`` and ``validation_step`` on Python objects, which all ranks must share.

Each rank calls these methods on only some of the samples. The logged values, metric updates and collected outputs are
recorded and undone. Every rank then replays the records of all samples in order, so all other hooks see the same state
as in single-process training.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from lightning.pytorch import Trainer

from muster.lightning._attributes import Attributes
from muster.lightning._datasets import DatasetSettings
from muster.lightning._logs import LogEntry, Logs, merge_entries
from muster.lightning._merge import Merger
from muster.lightning._metrics import Metrics

# The serializable side effects of one `training_step` or `validation_step` call.
Record = dict[str, Any]


class StepEffects:
    """Records and replays the effects of steps."""

    def __init__(self, trainer: Trainer, warn: Callable[[str, str], None]) -> None:
        self._trainer, module = trainer, trainer.lightning_module
        self.attributes = Attributes(trainer, warn)
        self.datasets = DatasetSettings(trainer, warn)
        self.metrics = Metrics([(type(module).__name__, module), *self.attributes.values()])
        # The names of logged values that differ between ranks, such as timings.
        self.rank_local_names: set[str] = set()
        epoch_loop = trainer.fit_loop.epoch_loop
        for loop in (epoch_loop, epoch_loop.val_loop):
            loop._results = Logs(loop is epoch_loop, self.metrics, self.rank_local_names)

    @contextmanager
    def record(self, hook: str) -> Iterator[Record]:
        """Fill a record with the effects of the enclosed code, and undo them."""
        trainer, record = self._trainer, Record()
        before, should_stop = self.attributes.snapshot(), trainer.should_stop
        last_hook = trainer._logger_connector._current_fx
        with trainer._results.record() as entries, self.metrics.record(hook) as updates:
            yield record
        additions = self.attributes.additions(before, hook)
        record.update(logs=entries, metrics=updates, additions=self.attributes.pack(additions))
        self.attributes.undo(additions)
        record["should_stop"], trainer.should_stop = trainer.should_stop, should_stop
        trainer._logger_connector._current_fx = last_hook

    def replay(self, records: Sequence[Record], weights: Sequence[float], merger: Merger) -> list[LogEntry]:
        """Apply the records of a batch's micro-batches. Returns the batch's logged values."""
        trainer = self._trainer
        entries = merge_entries([record["logs"] for record in records], weights, merger)
        per_step = {entry.value for entry in entries if isinstance(entry.value, str) and entry.options["on_step"]}
        self.metrics.replay([record["metrics"] for record in records], merger, per_step)
        trainer._results.replay(trainer.lightning_module, entries)
        self.attributes.replay([record["additions"] for record in records], merger)
        trainer.should_stop |= any(record["should_stop"] for record in records)
        return entries
