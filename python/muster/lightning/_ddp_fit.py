"""``Trainer.fit`` with ``--adapt``. Each shard computes the batches of one DDP process."""

from typing import Any

from muster._adapter.batch_line import describe_shards
from muster._host.console import print_line
from muster._loop.step import Step
from muster._types import Batch
from muster.lightning._data import IndexedData, IteratedData, TrainingData
from muster.lightning._effects import Record
from muster.lightning._fit import Fit
from muster.lightning._group_data import RoundValidation, create_round_data
from muster.lightning._merge import Merger
from muster.lightning._training import TrainingStep


class _DdpData(IndexedData):
    def read_batch(self, number: int) -> Batch:
        """Return the batch of DDP's first process, for the hooks."""
        plan = self._loader_plan
        return plan.read_at(plan.parts(self._number, 0, self.num_shards)[number])


class _DdpStep(TrainingStep):
    def _extra_outputs(self, records: list[Record], merger: Merger) -> dict[str, Any]:
        return super()._extra_outputs(records[:1], Merger(merger.sizes[:1]))


class AdaptedFit(Fit):
    """One call of ``Trainer.fit`` in an unchanged script. This base class has the batches of a single process."""

    def _print_batch_size(self, step: Step) -> None:
        per_step = self._trainer.accumulate_grad_batches
        size = self._data.layout.batch_size or self._data.sizes()[0]
        if isinstance(self._data, IteratedData):
            size = self._data.num_samples_in(self._data.batches()[0])
        shards = describe_shards(self._trainer._num_shards, size * per_step)
        if self._run.is_first:
            print_line(
                f"global batch size: {size * per_step} on any number of ranks, in {shards}, as in Lightning with"
                f" world_size={self._trainer.world_size} and accumulate_grad_batches={per_step}"
            )


class DdpFit(AdaptedFit):
    """One call of ``Trainer.fit`` with the batches of several DDP processes."""

    _training_type = _DdpStep
    _validation_type = RoundValidation

    def _create_data(self, loader: Any, limit: int | None) -> TrainingData:
        return create_round_data(self._trainer, loader, self._seed, limit, indexed_type=_DdpData)
