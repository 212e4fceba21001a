"""The behaviour of a trainer that depends on how Muster has launched it: with ``--adapt`` or ``--group-size``."""

import os
from typing import TYPE_CHECKING

from transformers import TrainingArguments

from muster._adapter.main_process import takes_part_in_saving
from muster._adapter.refusals import reject
from muster._loop.barrier import BARRIER
from muster._plan import launch_plan
from muster._warnings import refusal_error
from muster.transformers import _options, _trl
from muster.transformers._batches import Batching
from muster.transformers._loop import Loop

if TYPE_CHECKING:
    from muster.transformers._trainer import TrainerMixin


class LaunchMode:
    """The default: the script is written for Muster, and each rank has the whole model."""

    # The setting with which a user scales the global batch.
    batch_option = "global_batch_size"
    # Whether a rank holds only a part of the model.
    shards_model = False

    def check_trainer(self, trainer: "TrainerMixin") -> None:
        """Raise an error for a class of trainer that only other modes support. The trainer is not constructed yet."""

    def check_arguments(self, args: TrainingArguments) -> None:
        """Raise an error for unsupported ``TrainingArguments``."""
        _options.check_arguments(args)
        _options.check_without_group(args)

    def check_training(self, trainer: "TrainerMixin", trial: object) -> None:
        """Raise an error for an unsupported option, launcher, model, device or search."""
        self.check_arguments(trainer.args)
        reject(next(trainer._profile.unsupported_options(trainer), None))
        self._check_launcher(trainer)
        _options.check_training(trainer, trial)

    def check_loader(self, batch_size: int, batching: Batching) -> None:
        """Raise an error if the training loader's ``batch_size`` would change the global batch."""
        if batch_size != batching.per_device:
            raise refusal_error(
                f"get_train_dataloader returned batches of {batch_size} samples, but the global batch is derived from"
                f" per_device_train_batch_size={batching.per_device}; set it to {batch_size}"
            )

    def reject_unfreezing(self, name: str) -> None:
        """Raise the error for a parameter that has become trainable without being declared."""
        raise refusal_error(
            f"{name} was frozen when training began, but is now trainable; pass it or its module to the trainer as"
            " unfreeze=[...], so that memory is reserved for it",
            RuntimeError,
        )

    def batching(self, args: TrainingArguments, global_batch_size: int | None, keeps_whole: bool) -> Batching:
        """Return the batches of a step."""
        return Batching.choose(args, global_batch_size, self._width(), keeps_whole)

    def num_stock_processes(self, num_ranks: int | None) -> int | None:
        """Return the number of torchrun processes with whose global batch the user would compare this job's."""
        return num_ranks

    def loop_type(self, trainer: "TrainerMixin") -> type[Loop]:
        """Return the class that trains."""
        return trainer._loop_type

    def take_tool_metrics(self, trainer: "TrainerMixin", stage: str) -> dict[str, float]:
        """Remove and return the ``"train"`` or ``"eval"`` metrics that a fine-tuning tool's trainer has stored."""
        return {}

    def may_be_process_zero(self) -> bool:
        """Return whether this process may act as the main one, if the stock trainer takes it for that."""
        return True

    def wait_for_first_rank(self) -> None:
        """Wait until rank 0 has run the rest of the program. If it fails, its replacement does so."""
        BARRIER.wait_for_exit()

    def _width(self) -> int:
        """Return the number of processes that compute a step's batches together."""
        return 1

    def _check_launcher(self, trainer: "TrainerMixin") -> None:
        """Raise an error for further processes that the program has started."""


class AdaptedMode(LaunchMode):
    """``--adapt``: each shard stands for one of the ``num_replicas`` processes of an unchanged script."""

    batch_option = "--shards"

    def __init__(self, num_replicas: int) -> None:
        self._num_replicas = num_replicas

    def check_loader(self, batch_size: int, batching: Batching) -> None:
        """Accept any size, which packing changes. A step has the stock number of batches."""

    def reject_unfreezing(self, name: str) -> None:
        reject(f"a callback that unfreezes {name} during training")

    def batching(self, args: TrainingArguments, global_batch_size: int | None, keeps_whole: bool) -> Batching:
        return Batching.of_replicas(args, global_batch_size, self._width(), self._num_replicas)

    def num_stock_processes(self, num_ranks: int | None) -> int | None:
        return self._num_replicas

    def take_tool_metrics(self, trainer: "TrainerMixin", stage: str) -> dict[str, float]:
        return _trl.take_stored_metrics(trainer, stage)

    def _check_launcher(self, trainer: "TrainerMixin") -> None:
        if trainer.accelerator.num_processes > 1:
            reject("a launcher that starts several processes on each rank, such as mpirun or deepspeed")


class GroupMode(LaunchMode):
    """``--group-size``: FSDP2 shards the model across a replica group, which Accelerate sees as its whole world."""

    shards_model = True
    # Whether each member may divide its loss by its own labels, as with `average_tokens_across_devices=False`.
    _allows_own_label_counts = False

    def check_trainer(self, trainer: "TrainerMixin") -> None:
        if not trainer._supports_groups:
            _options.reject_in_group(type(trainer).__name__)

    def check_arguments(self, args: TrainingArguments) -> None:
        _options.check_arguments(args)
        _options.check_group_arguments(args, self._allows_own_label_counts)

    def check_training(self, trainer: "TrainerMixin", trial: object) -> None:
        super().check_training(trainer, trial)
        _options.check_group_training(trainer)

    def loop_type(self, trainer: "TrainerMixin") -> type[Loop]:
        # This needs a recent PyTorch.
        from muster.transformers._group_loop import FsdpLoop

        return FsdpLoop

    def may_be_process_zero(self) -> bool:
        # Each group has a process 0 of its own.
        return takes_part_in_saving()

    def wait_for_first_rank(self) -> None:
        """Return at once. The barrier joins only ranks without a process group."""

    def _width(self) -> int:
        return int(os.environ["WORLD_SIZE"])


class AdaptedGroupMode(GroupMode, AdaptedMode):
    """Both options: each shard stands for one of the ``num_replicas`` groups of an unchanged script's processes."""

    _allows_own_label_counts = True

    def _check_launcher(self, trainer: "TrainerMixin") -> None:
        """Accept several processes, which are the members of the group."""


def choose_launch_mode() -> LaunchMode:
    """Return the mode of a new trainer."""
    plan = launch_plan()
    num_replicas = plan.adapted_replicas
    if plan.is_in_group:
        return AdaptedGroupMode(num_replicas) if num_replicas else GroupMode()
    return AdaptedMode(num_replicas) if num_replicas else LaunchMode()
