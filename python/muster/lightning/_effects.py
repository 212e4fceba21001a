"""The effects of ``training_step`` and ``validation_step`` on Python objects, which all ranks must share.

Each rank calls these methods on only some of the samples. The logged values, metric updates and collected outputs are
recorded and undone. Every rank then replays the records of all samples in order, so all other hooks see the same state
as in single-process training.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from lightning.pytorch import Callback, Trainer
from lightning.pytorch.loggers import Logger
from torchmetrics import Metric, MetricCollection

from muster._adapter.attributes import AttributeTracker
from muster._adapter.owners import Roots
from muster._data.loader_parts import first_base
from muster.lightning import _internals as internals
from muster.lightning._attributes import MANAGED, Attributes
from muster.lightning._datasets import collators_of, datasets_of
from muster.lightning._logs import LogEntry, Logs, merge_entries
from muster.lightning._merge import Merger
from muster.lightning._metrics import Metrics

# The serializable side effects of one `training_step` or `validation_step` call.
Record = dict[str, Any]

# The default space for outputs and metric states that grow during an epoch.
_RESERVE_BYTES = 16 << 20


class StepEffects:
    """Records and replays the effects of steps."""

    def __init__(self, trainer: Trainer, report: Callable[[str, str], None]) -> None:
        """``report`` prints a message about an attribute, once for its topic."""
        self._trainer = trainer
        self._report = report
        module = trainer.lightning_module
        self.attributes = Attributes(trainer)
        self.metrics = Metrics([(type(module).__name__, module), *self.attributes.values()])
        reserve_bytes = trainer._reserve_bytes
        if reserve_bytes is None:
            reserve_bytes = _RESERVE_BYTES if self.attributes.can_grow() or self.metrics.can_grow() else 0
        others = {name: part for name, part in self.attributes.owners.items() if part is not module}
        schedulers = [type(config.scheduler) for config in trainer.lr_scheduler_configs]
        loader = first_base(trainer.train_dataloader)
        roots = Roots(
            module,
            others,
            data=[*datasets_of(trainer), *collators_of(trainer)],
            samplers=[loader.sampler, loader.batch_sampler],
            parts=trainer.optimizers,
            ignored_types=(Trainer, Callback, Logger, Metric, MetricCollection, *schedulers),
            ignored_keys=MANAGED,
            has_workers=loader.num_workers > 0,
        )
        self.tracker = AttributeTracker(
            roots, report, reserve_bytes, exported=lambda: [part.state_dict() for part in others.values()]
        )
        self.tracker.required = self.attributes.collections
        # The names of the values that hooks have logged. They may differ between ranks, as timings do.
        self.logged_by_hooks: set[str] = set()
        epoch_loop = trainer.fit_loop.epoch_loop
        for loop in (epoch_loop, epoch_loop.val_loop):
            internals.results.set(loop, Logs(loop is epoch_loop, self.metrics, self.logged_by_hooks))

    @contextmanager
    def record(self, hook: str) -> Iterator[Record]:
        """Fill a record with the effects of the enclosed code, and undo them."""
        trainer = self._trainer
        record = Record()
        before = self.attributes.snapshot()
        should_stop = trainer.should_stop
        last_hook = internals.last_logging_hook(internals.logger_connector(trainer))
        with internals.results(trainer).record() as entries, self.metrics.record(hook) as updates:
            yield record
        additions = self.attributes.additions(before, hook)
        for name in self.attributes.read_collections(additions, hook):
            self._report(
                f"reads {name}",
                f"{hook} reads {name} and adds to it, but does not see the items of other ranks; if results depend on"
                " that, decide by batch_idx, or read it in a hook at the end of the batch or the epoch",
            )
        record.update(logs=entries, metrics=updates, additions=self.attributes.pack(additions))
        self.attributes.undo(additions)
        record["should_stop"] = trainer.should_stop
        trainer.should_stop = should_stop
        internals.last_logging_hook.set(internals.logger_connector(trainer), last_hook)

    def replay(self, records: Sequence[Record], weights: Sequence[float], merger: Merger) -> list[LogEntry]:
        """Apply the records of a batch's micro-batches. Returns the batch's logged values."""
        trainer = self._trainer
        entries = merge_entries([record["logs"] for record in records], weights, merger)
        per_step = {entry.value for entry in entries if isinstance(entry.value, str) and entry.options["on_step"]}
        self.metrics.replay([record["metrics"] for record in records], merger, per_step)
        internals.results(trainer).replay(trainer.lightning_module, entries)
        self.attributes.replay([record["additions"] for record in records], merger)
        trainer.should_stop |= any(record["should_stop"] for record in records)
        return entries
