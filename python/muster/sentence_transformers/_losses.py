"""A trainer's losses. Each is a module that contains the model, and may have weights of its own."""

from typing import TYPE_CHECKING, Any

from torch import Tensor, nn

from muster._state.experiment import numeric_settings
from muster._tensors import traversal
from muster._warnings import refusal_error

if TYPE_CHECKING:
    from muster.sentence_transformers._trainer import TrainerMixin

_GUIDED_LOSSES = ("GISTEmbedLoss", "CachedGISTEmbedLoss")


class Losses:
    """The modules and tensors that a loss, or a dict of losses, adds to the model."""

    def __init__(self, loss: nn.Module | dict[str, nn.Module], model: nn.Module) -> None:
        # A dataset's name may not be valid as a module's.
        self.module = nn.ModuleList(loss.values() if isinstance(loss, dict) else [loss])
        self._of_model = {*traversal.modules(model), *traversal.parameters(model), *traversal.buffers(model)}
        self._modules = {
            name: part for name, part in traversal.named_modules(self.module) if part not in self._of_model
        }
        self.parameters = [
            parameter for parameter in traversal.parameters(self.module) if parameter not in self._of_model
        ]
        guided: list[Any] = [part for part in self._modules.values() if type(part).__name__ in _GUIDED_LOSSES]
        guides = nn.ModuleList(part.guide for part in guided)
        self._of_guides = {each for each in traversal.parameters(guides) if each.requires_grad} - self._of_model
        # These are read now, because a callback may schedule them.
        self.settings: dict[str, Any] = {"loss": ", ".join(type(part).__name__ for part in self.module)}
        for name, part in self._modules.items():
            public = {key: value for key, value in vars(part).items() if key[0] != "_" and key != "training"}
            if "Loss" in type(part).__name__:
                self.settings.update(numeric_settings(public, prefix=f"loss.{name}."))

    def check(self) -> None:
        """Raise an error for a loss that needs the batches of other ranks."""
        for part in self._modules.values():
            if getattr(part, "gather_across_devices", False):
                raise refusal_error(
                    f"muster.sentence_transformers does not support gather_across_devices in {type(part).__name__},"
                    " because each batch is computed on its own; for as many negatives as on N devices, remove it,"
                    " multiply per_device_train_batch_size by N, and use a cached loss to save memory"
                )

    def freeze_guides(self, is_frozen: bool) -> None:
        """Freeze or unfreeze the guide models. They get no gradients, but a run stores all that is trainable."""
        for parameter in self._of_guides:
            parameter.requires_grad_(not is_frozen)

    def tensors(self) -> dict[str, Tensor]:
        """Return the parameters and buffers, except for the model's and for the weights of guide models."""
        named = [*traversal.named_parameters(self.module), *traversal.named_buffers(self.module)]
        return {name: each for name, each in named if each not in self._of_model and each not in self._of_guides}


def take_components(trainer: "TrainerMixin", mode: str) -> list[tuple[str, Tensor]]:
    """Remove the loss terms of the ``"train"`` or ``"eval"`` batches since the last call, and return their means."""
    sums = trainer.accum_loss_components[mode]
    trainer.accum_loss_components[mode] = {}
    count = sums.pop("steps", None)
    return [(name, total / count) for name, total in sums.items() if name != "loss"]
