"""The behaviour of a trainer that depends on how Muster has launched it: with ``--adapt``, ``--group-size``, or both.

A replica group needs a recent Lightning, so its modules are imported only after its strategy has been checked.
"""

import os
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from lightning.pytorch.trainer.states import TrainerFn

from muster._adapter.process_count import check_process_count
from muster._host.relaunch import expect_run
from muster._host.startup import process_view
from muster._loop.barrier import BARRIER
from muster._plan import launch_plan
from muster._warnings import refusal_error
from muster.lightning import _internals as internals
from muster.lightning._checkpoints import Checkpoints
from muster.lightning._ddp_fit import AdaptedFit, DdpFit
from muster.lightning._ddp_options import count_processes, reduce_to_one_group, reduce_to_one_process
from muster.lightning._fit import Fit
from muster.lightning._later_data import compare_later_loaders
from muster.lightning._packages import PACKAGE, package_of
from muster.lightning._strategy import AdaptedDdpStrategy, RankStrategy
from muster.lightning._support import check_group, check_placement, refuse

# The arguments of `DistributedSampler`, if Lightning adds one.
SamplerOptions = dict[str, Any] | None


class LaunchMode:
    """The default: the script is written for Muster, and each rank has the whole model."""

    # The number of replica groups that `world_size` counts.
    num_groups = 1
    # Whether each micro-batch is a batch of its own, rather than a part of one.
    has_whole_batches = False
    # The clause that tells why a loader has to be divided into rounds. The default mode has no rounds.
    rounds_clause: str

    def choose_shards(self, requested: int | None) -> int | None:
        """Return the trainer's number of shards, given its ``shards`` argument."""
        return requested

    def place(self, options: dict[str, Any]) -> None:
        """Check and set the strategy and the devices in the arguments of Lightning's constructor."""
        check_placement(options, advises_on_ddp=True)
        options.update(devices=1, strategy="auto")

    def fit_type(self) -> type[Fit]:
        """Return the class that trains."""
        return Fit

    def checkpoints_type(self) -> type[Checkpoints]:
        """Return the class that writes Lightning's checkpoints."""
        return Checkpoints

    def replace_strategy(self, trainer: Trainer, checkpoints: Checkpoints) -> None:
        """Replace the strategy that Lightning's constructor has created."""
        internals.accelerator_connector(trainer).strategy = self._create_strategy(trainer, checkpoints)

    def check_module(self, module: object) -> None:
        """Reject a module of the other one of Lightning's two packages."""
        if (package := package_of(module)) not in (None, PACKAGE):
            raise refusal_error(
                f"{type(module).__name__} is a module of {package}, but this trainer is for {PACKAGE}; import Trainer"
                f" from muster.{package}, and all callbacks and loggers from {package}",
                TypeError,
            )

    def begin_fit(self) -> None:
        """Check the trainer's arguments that matter only for training."""

    def end_fit(self, trainer: Trainer) -> None:
        """End this process if it takes no part in the rest of the program."""

    def replica_of(self, part: int, num_parts: int) -> int:
        """Return the stock process or replica group that computes one of the parts of a round."""
        return 0

    def check_callback(self, callback: object) -> None:
        """Reject a callback or a plugin that only other modes support."""

    def num_devices(self, trainer: Trainer, stock: int) -> int:
        """Return ``trainer.num_devices``, given Lightning's value."""
        return stock

    def sampler_options(self, trainer: Trainer, stock: SamplerOptions) -> SamplerOptions:
        """Return ``trainer.distributed_sampler_kwargs``, given Lightning's value."""
        return stock

    def _create_strategy(self, trainer: Trainer, checkpoints: Checkpoints) -> RankStrategy:
        return RankStrategy(trainer.strategy, checkpoints)


class AdaptedMode(LaunchMode):
    """``--adapt``: each shard stands for one of the ``num_replicas`` DDP processes of an unchanged script."""

    has_whole_batches = True
    rounds_clause = "unless the job has --shards 1"

    def __init__(self, num_replicas: int) -> None:
        self._num_replicas = num_replicas
        # Whether Lightning would distribute the data. `place` finds that out.
        self._is_distributed = False
        # The product of the trainer's `devices` and `num_nodes`, unless it takes all devices that it finds.
        self._num_requested: int | None = None

    def choose_shards(self, requested: int | None) -> int | None:
        return self._num_replicas

    def place(self, options: dict[str, Any]) -> None:
        expect_run()
        self._num_requested = count_processes(options)
        self._is_distributed = reduce_to_one_process(options, self._num_replicas)
        check_placement(options, advises_on_ddp=False)
        options.update(devices=1, strategy="auto")

    def fit_type(self) -> type[Fit]:
        return DdpFit if self._num_replicas > 1 else AdaptedFit

    def check_module(self, module: object) -> None:
        """Leave the check to Lightning, because the script imports no trainer from Muster."""

    def begin_fit(self) -> None:
        if self._num_requested is not None:
            source = "the trainer's devices x num_nodes"
            check_process_count(source, self._num_requested, self._num_replicas, self._group_size())

    def end_fit(self, trainer: Trainer) -> None:
        view = process_view()
        if view is None:
            return
        # Each rank would predict all samples, and write them as its share.
        if not trainer.is_global_zero:
            BARRIER.wait_for_exit()
            raise SystemExit(0)
        compare_later_loaders(view)

    def replica_of(self, part: int, num_parts: int) -> int:
        return part * self._num_replicas // num_parts

    def num_devices(self, trainer: Trainer, stock: int) -> int:
        return trainer.world_size // trainer.num_nodes

    def sampler_options(self, trainer: Trainer, stock: SamplerOptions) -> SamplerOptions:
        options = dict(stock or {"num_replicas": 1, "rank": 0})
        if trainer.state.fn == TrainerFn.FITTING:
            options["num_replicas"] *= self._num_replicas
        return options

    def _create_strategy(self, trainer: Trainer, checkpoints: Checkpoints) -> RankStrategy:
        if self._is_distributed:
            return AdaptedDdpStrategy(trainer.strategy, checkpoints, world_size=self._num_replicas)
        return super()._create_strategy(trainer, checkpoints)

    def _group_size(self) -> int:
        return 1


class GroupMode(LaunchMode):
    """``--group-size``: the script's ``ModelParallelStrategy`` shards the model across a replica group."""

    rounds_clause = "in a replica group"

    def place(self, options: dict[str, Any]) -> None:
        check_group(options)
        from muster.lightning._group_strategy import place_in_group

        place_in_group(options, self.num_groups)

    def fit_type(self) -> type[Fit]:
        from muster.lightning._group_fit import GroupFit

        return GroupFit

    def checkpoints_type(self) -> type[Checkpoints]:
        from muster.lightning._group_checkpoints import GroupCheckpoints

        return GroupCheckpoints

    def replace_strategy(self, trainer: Trainer, checkpoints: Checkpoints) -> None:
        """Keep the script's strategy, which :meth:`place` has extended."""

    def check_callback(self, callback: object) -> None:
        if isinstance(callback, OnExceptionCheckpoint) or getattr(callback, "save_on_exception", False):
            refuse("OnExceptionCheckpoint or save_on_exception in a replica group", "saving needs all members")


class AdaptedGroupMode(GroupMode, AdaptedMode):
    """Both options: an unchanged script takes the members of ``num_replicas`` groups for one mesh."""

    def __init__(self, num_replicas: int) -> None:
        super().__init__(num_replicas)
        self.num_groups = num_replicas

    def place(self, options: dict[str, Any]) -> None:
        expect_run()
        self._num_requested = count_processes(options)
        reduce_to_one_group(options, self._num_replicas)
        super().place(options)

    def fit_type(self) -> type[Fit]:
        from muster.lightning._group_fit import AdaptedGroupFit

        return AdaptedGroupFit

    def end_fit(self, trainer: Trainer) -> None:
        """Continue in every group, whose members divide their predictions as the stock processes do."""

    def _group_size(self) -> int:
        return int(os.environ["WORLD_SIZE"])


def choose_launch_mode() -> LaunchMode:
    """Return the mode of a new trainer."""
    plan = launch_plan()
    num_replicas = plan.adapted_replicas
    if plan.is_in_group:
        return AdaptedGroupMode(num_replicas) if num_replicas else GroupMode()
    return AdaptedMode(num_replicas) if num_replicas else LaunchMode()
