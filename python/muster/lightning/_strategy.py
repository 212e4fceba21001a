"""The strategies of a rank that is not in a replica group."""

from typing import Any

from lightning.pytorch.strategies import SingleDeviceStrategy
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities import rank_zero_only
from torch import Tensor

from muster._internals import frames
from muster._loop.barrier import BARRIER
from muster._types import StrPath
from muster.lightning import _internals as internals
from muster.lightning._attributes import Attributes
from muster.lightning._checkpoints import Checkpoints
from muster.lightning._group_data import undivided_loader
from muster.lightning._packages import PACKAGE
from muster.lightning._support import refuse


class RankStrategy(SingleDeviceStrategy):
    """A single-device strategy that reports global rank 0 only on Muster's rank 0."""

    def __init__(self, original: SingleDeviceStrategy, checkpoints: Checkpoints) -> None:
        super().__init__(original.root_device, original.accelerator, original.checkpoint_io, original.precision_plugin)
        self._checkpoints = checkpoints
        self.global_rank = self.local_rank = min(1, rank_zero_only.rank)

    @property
    def is_global_zero(self) -> bool:
        return self.global_rank == 0

    def set_first(self, is_first: bool) -> None:
        """Gain or lose the role of the process that writes logs and checkpoints."""
        rank_zero_only.rank = self.global_rank = self.local_rank = 0 if is_first else 1

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        # Lightning's own barriers guard files that the adapter coordinates itself.
        if not frames.calling_module().startswith(f"{PACKAGE}."):
            BARRIER.wait("strategy.barrier")

    def remove_checkpoint(self, filepath: StrPath) -> None:
        self._checkpoints.remove(filepath)

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        trainer = self.lightning_module.trainer
        if not trainer.sanity_checking:
            return super().validation_step(*args, **kwargs)
        # Use the sanity check to reject changes that ranks cannot share, instead of failing after the first epoch.
        attributes = Attributes(trainer)
        before = attributes.snapshot()
        output = super().validation_step(*args, **kwargs)
        attributes.pack(attributes.additions(before, "validation_step"))
        return output


class AdaptedDdpStrategy(RankStrategy):
    """The replacement of DDP with ``--adapt``. In ``fit``, Lightning adds its samplers, and counts batches as usual."""

    def __init__(self, original: SingleDeviceStrategy, checkpoints: Checkpoints, world_size: int) -> None:
        super().__init__(original, checkpoints)
        self.world_size = world_size

    @property
    def is_distributed(self) -> bool:
        return self.lightning_module is not None and self.lightning_module.trainer.state.fn == TrainerFn.FITTING

    def process_dataloader(self, dataloader: object) -> object:
        loader = super().process_dataloader(dataloader)
        return loader if self.is_distributed and self.world_size > 1 else undivided_loader(loader)

    def reduce(self, tensor: Any, *args: Any, **kwargs: Any) -> Any:
        self._refuse_in_training_step("strategy.reduce")
        return tensor

    def all_gather(self, tensor: Tensor, group: Any = None, sync_grads: bool = False) -> Tensor:
        self._refuse_in_training_step("all_gather")
        # Hooks already see the results of all shards.
        return tensor.unsqueeze(0)

    def _refuse_in_training_step(self, name: str) -> None:
        module = self.lightning_module
        is_in_step = module is not None and internals.current_hook(module) == "training_step"
        # `self.log(sync_dist=True)` reduces a value that is already combined.
        is_logging = frames.calling_module(depth=2) == internals.ResultCollection.__module__
        if self.world_size > 1 and is_in_step and not is_logging:
            refuse(f"{name} in training_step", "shards exchange nothing during the forward pass")
