"""``Trainer.fit`` in a replica group. The members' batches of one round count as the micro-batches of one batch."""

import warnings
from contextlib import ExitStack
from typing import Any

from lightning.pytorch import Trainer
from torch import Tensor

from muster._adapter.groups import GroupAdapterRun
from muster._groups.fsdp import FsdpModules
from muster._host.console import print_line
from muster._loop.step import Step
from muster._types import Batch
from muster._warnings import refusal_error
from muster.lightning._data import IndexedData, TrainingData
from muster.lightning._ddp_fit import AdaptedFit
from muster.lightning._fit import Fit
from muster.lightning._group_checkpoints import GroupCheckpoints
from muster.lightning._group_collectives import refuse_collectives_in_hooks
from muster.lightning._group_data import RoundValidation, create_round_data, round_width
from muster.lightning._support import refuse
from muster.lightning._training import TrainingStep


class _GroupStep(TrainingStep):
    def _forward(self, batch: Batch, index: int) -> tuple[Tensor | None, dict[str, Any]]:
        loss, extra = super()._forward(batch, index)
        if loss is None:
            refuse("returning None from training_step in a replica group", "all members must run the backward pass")
        return loss, extra

    def _weigh(self, step: Step, number: int, denominator: float | Tensor | None) -> float:
        # FSDP averages over the members, and Lightning over the accumulated batches.
        step.weigh(self._sizes[0] / round_width(self._trainer))
        return step.num_samples


class GroupFit(Fit):
    """One call of ``Trainer.fit`` with ``ModelParallelStrategy``."""

    _training_type = _GroupStep
    _validation_type = RoundValidation
    _checkpoints: GroupCheckpoints
    _run: GroupAdapterRun

    def run(self) -> None:
        # The sanity check has left some parameters gathered.
        FsdpModules([self._trainer.lightning_module]).reshard()
        with ExitStack() as self._overrides:
            super().run()

    def _start(self) -> None:
        super()._start()
        # From here on, every member replays the results of all members.
        self._override(self._trainer.strategy, "shares_results", value=True)
        refuse_collectives_in_hooks(self._trainer.lightning_module, self._overrides)
        self._overrides.enter_context(warnings.catch_warnings())
        warnings.filterwarnings("ignore", message="It is recommended to use .*sync_dist=True")
        for metric in self._effects.metrics.by_name.values():
            self._override(metric, "distributed_available_fn", _is_never_distributed)

    def _override(self, owner: object, name: str, value: object) -> None:
        self._overrides.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)

    def _create_data(self, loader: Any, limit: int | None) -> TrainingData:
        return create_round_data(self._trainer, loader, self._seed, limit, indexed_type=IndexedData)

    def _create_run(self, *parts: Any, **options: Any) -> GroupAdapterRun:
        mesh = _data_mesh(self._trainer)
        if mesh.size() > 1 and not FsdpModules(parts).modules:
            raise refusal_error(
                f"data_parallel_size is {mesh.size()}, but nothing averages the members' gradients; call"
                ' fully_shard(..., mesh=self.device_mesh["data_parallel"]) in configure_model'
            )
        return GroupAdapterRun(*parts, data_mesh=mesh, **options)

    def _sync_first_rank_role(self) -> None:
        super()._sync_first_rank_role()
        self._checkpoints.in_first_group = self._run.in_first_group

    def _print_batch_size(self, step: Step) -> None:
        size = self._trainer.train_dataloader.batch_sampler.batch_size
        num_rounds = self._data.layout.batches_per_step
        if self._run.is_first:
            print_line(self._run.describe_batches(size, num_rounds, "accumulate_grad_batches"))


class AdaptedGroupFit(AdaptedFit, GroupFit):
    """One call of ``Trainer.fit`` with ``ModelParallelStrategy`` and ``--adapt``."""


def _data_mesh(trainer: Trainer) -> Any:
    return trainer.strategy.device_mesh["data_parallel"]


def _is_never_distributed() -> bool:
    return False
