"""Validation during ``fit``. Each batch is evaluated whole by one rank, and every rank runs the hooks around it."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import islice, repeat
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor
from torch.utils.data import IterableDataset

from muster._adapter import shard_rank
from muster._data.bypass import Bypass
from muster._data.loader import Batches
from muster._data.loader_parts import is_loader
from muster._data.own_iteration import OwnIteration
from muster._tensors import traversal
from muster._types import Batch
from muster.lightning import _internals as internals
from muster.lightning._effects import Record, StepEffects
from muster.lightning._hooks import call_hooks, needs_outputs_and_batches, to_device
from muster.lightning._logs import LogEntry, reduce
from muster.lightning._merge import Merger
from muster.lightning._metrics import temporarily_reset
from muster.lightning._packing import pack_placed, unpack_placed
from muster.lightning._support import refuse


class Validation:
    """The run's evaluator. Each chunk is one batch, or a whole loader that cannot be indexed."""

    def __init__(
        self,
        trainer: Trainer,
        effects: StepEffects,
        seed: int,
        compute_all: Callable[[], list[Any]],
        on_end: Callable[[], None],
    ) -> None:
        """``compute_all`` evaluates all chunks in this process. ``on_end`` finishes the current training step."""
        self._trainer = trainer
        self._effects = effects
        self._compute_all = compute_all
        self._on_end = on_end
        self._loop = loop = trainer.fit_loop.epoch_loop.val_loop
        if not internals.is_sequential(loop):
            refuse("a validation CombinedLoader in another mode than 'sequential'", "pass a list of loaders instead")
        self._loaders: list[Any] = []
        # The loader index and first batch index of each chunk.
        self._chunks: list[tuple[int, int]] = []
        for number, (loader, limit) in enumerate(zip(self._find_loaders(), loop.max_batches, strict=True)):
            self._loaders.append(_reader_of(loader, seed, limit))
            count = len(self._loaders[-1]) if isinstance(self._loaders[-1], Batches) else min(limit, 1)
            self._chunks += [(number, batch) for batch in range(count)]
        self.num_chunks = len(self._chunks)
        self.num_samples = sum(loader.num_samples for loader in self._loaders if isinstance(loader, Batches))
        self._needs_outputs, self._needs_batches = needs_outputs_and_batches(trainer, "validation")
        # The records of all chunks, and the global step that they belong to.
        self._records: list[list[Record]] = []
        self._records_step = -1
        # The global step of the last validation that has begun.
        self.step = -1
        # The `training` flag of each submodule while a validation is under way.
        self.modes: list[bool] | None = None

    @torch.no_grad()
    def begin(self) -> None:
        """Run the hooks before the first batch."""
        trainer = self._trainer
        loop = self._loop
        trainer.validating = True
        internals.call_module_hook(trainer, "on_validation_model_zero_grad")
        internals.has_validated.set(loop, False)
        loop.batch_progress.reset_on_run()
        loop.on_run_start()
        self.step = trainer.global_step
        self._records = []
        self._records_step = -1
        self.modes = [module.training for module in traversal.modules(trainer.lightning_module)]

    def compute(self, chunk: int) -> list[Record]:
        trainer = self._trainer
        self._require_started()
        # After a failure, a rank that has already finished validating returns its cached records for the other ranks.
        if self._records_step == self.step:
            return self._records[chunk]
        # The hooks may have kept some layers in training mode.
        for module, is_training in zip(traversal.modules(trainer.lightning_module), self.modes or (), strict=False):
            module.training = is_training
        stage = trainer.state.stage
        trainer.validating = True
        try:
            with shard_rank.computing(self._replica_of(chunk)):
                return self._compute(chunk)
        finally:
            trainer.state.stage = stage

    def _replica_of(self, chunk: int) -> int:
        """Return the stock process or replica group that would compute a chunk."""
        return 0

    def _compute(self, chunk: int) -> list[Record]:
        trainer = self._trainer
        loop = self._loop
        loader, first = self._chunks[chunk]
        records = []
        for index, batch in enumerate(self._read(chunk), first):
            with self._effects.record("validation_step") as record:
                internals.results(loop).batch = batch = to_device(trainer, batch, loader)
                arguments = internals.hook_arguments(loop, batch, index, self._loader_argument(loader))
                arguments = internals.step_arguments(loop, arguments, "validation_step")
                output = internals.call_strategy_hook(trainer, "validation_step", *arguments)
            record["output"] = pack_placed("the result of validation_step", output if self._needs_outputs else None)
            records.append(record)
        return records

    def combine(self, values: list[list[Record]]) -> dict[str, float]:
        """Keep the records for :meth:`finish`, and return the values that ``validation_step`` logged."""
        self._require_started()
        self._records = values
        self._records_step = self.step
        metrics = self._effects.metrics
        entries: dict[str, list[LogEntry]] = defaultdict(list)
        with temporarily_reset(metrics.by_name.values()):
            for (loader, _), records in zip(self._chunks, values, strict=True):
                for record in records:
                    metrics.replay([record["metrics"]], Merger(sizes=[1]), with_values=set())
                    for entry in (LogEntry(*fields) for fields in record["logs"]):
                        name = entry.name
                        if entry.options["add_dataloader_idx"] and len(self._loaders) > 1:
                            name += f"/dataloader_idx_{loader}"
                        if entry.options["on_epoch"]:
                            entries[name].append(entry)
            results = {name: self._epoch_value(group) for name, group in entries.items()}
        return {name: value for name, value in results.items() if value is not None}

    def finish(self, _: dict[str, float]) -> None:
        trainer = self._trainer
        loop = self._loop
        connector = internals.logger_connector(self._trainer)
        if self.modes is None:
            return
        if self._records_step != self.step:
            # This process was restarted after `combine`, or is a standby (a spare process that replicates the state),
            # which receives only the metrics.
            self._records = self._compute_all()
            self._records_step = self.step
        self._effects.tracker.after_batches()
        position_in_epoch = internals.is_first_batch(connector)
        internals.logged_outputs.set(loop, [])
        previous_loader = 0
        with torch.no_grad():
            for chunk, ((loader, first), records) in enumerate(zip(self._chunks, self._records, strict=True)):
                if loader != previous_loader:
                    internals.store_loader_outputs(loop)
                previous_loader = loader
                read = (to_device(trainer, batch, loader) for batch in self._read_for_hooks(chunk))
                pairs = zip(records, read if self._needs_batches else repeat(None), strict=False)
                for index, (record, batch) in enumerate(pairs, first):
                    loop.batch_progress.is_last_batch = chunk + 1 == self.num_chunks and record is records[-1]
                    self._replay(record, batch, index, loader)
            internals.store_loader_outputs(loop)
            loop.on_run_end()
        trainer.training = True
        internals.is_first_batch.set(connector, position_in_epoch)
        self.modes = None
        self._on_end()

    def _find_loaders(self) -> list[Any]:
        return internals.combined_loader(self._loop).flattened

    def _require_started(self) -> None:
        if self.step != self._trainer.global_step:
            raise RuntimeError(
                f"only some ranks validate after step {self._trainer.global_step}; hooks must change the validation"
                " schedule alike on every rank"
            )

    def _replay(self, record: Record, batch: Batch, index: int, loader: int) -> None:
        trainer = self._trainer
        loop = self._loop
        connector = internals.logger_connector(self._trainer)
        arguments = internals.hook_arguments(loop, batch, index, self._loader_argument(loader)).values()
        loop.batch_progress.increment_ready()
        connector.on_batch_start(batch, self._loader_argument(loader))
        call_hooks(trainer, "on_validation_batch_start", *arguments)
        loop.batch_progress.increment_started()
        self._effects.replay([record], weights=[1], merger=Merger(sizes=[1]))
        loop.batch_progress.increment_processed()
        output = unpack_placed(record["output"], trainer.lightning_module.device)
        call_hooks(trainer, "on_validation_batch_end", output, *arguments)
        connector.on_batch_end()
        loop.batch_progress.increment_completed()
        internals.has_validated.set(loop, True)
        connector.update_eval_step_metrics(internals.batches_per_loader(loop)[loader])
        internals.batches_per_loader(loop)[loader] += 1

    def _epoch_value(self, entries: list[LogEntry]) -> float | None:
        first = entries[0]
        if isinstance(first.value, Tensor):
            values = [float(entry.value) for entry in entries]
            return reduce(first, values, weights=[entry.batch_size or 0 for entry in entries])
        value = self._effects.metrics.by_name[first.value].compute()
        return float(value) if isinstance(value, Tensor) and value.numel() == 1 else None

    def _loader_argument(self, loader: int) -> int | None:
        return loader if len(self._loaders) > 1 else None

    def _read_for_hooks(self, chunk: int) -> Iterator[Batch]:
        batches = self._read(chunk)
        for _ in self._records[chunk]:
            with self._effects.tracker.reading():
                batch = next(batches)
            yield batch

    def _read(self, chunk: int) -> Iterator[Batch]:
        number, batch = self._chunks[chunk]
        loader = self._loaders[number]
        limit = self._loop.max_batches[number]
        if isinstance(loader, Batches):
            yield loader.read(batch)
        elif isinstance(loader, OwnIteration):
            with closing(loader):
                yield from loader.read()
        else:
            yield from islice(loader, None if limit == math.inf else limit)


def _reader_of(loader: Any, seed: int, limit: float) -> Any:
    """Return the object through which a validation loader is read, which is the loader itself for a stream."""
    if not limit or not is_loader(loader):
        return loader
    if (bypass := Bypass.of(loader)) is None:
        return OwnIteration(loader, seed, None if limit == math.inf else int(limit))
    is_stream = limit == math.inf or isinstance(bypass.base.dataset, IterableDataset)
    return loader if is_stream else Batches(bypass.base, seed, int(limit))
