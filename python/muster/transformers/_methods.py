"""Finds the methods of the stock trainer that a subclass or a patch has replaced. None may be skipped silently."""

from collections.abc import Collection
from typing import TYPE_CHECKING

import torch
import transformers

from muster._adapter.refusals import reject
from muster._adapter.replacements import Replacement, find_replacements
from muster._warnings import require_allowed
from muster.transformers import _internals as internals
from muster.transformers._process import warn

if TYPE_CHECKING:
    from muster.transformers._trainer import TrainerMixin


def replaced(trainer: "TrainerMixin", names: Collection[str], packages: Collection[str] = ()) -> list[Replacement]:
    """Return the replacements of some methods, except those of ``packages`` and of the adapter's own library."""
    known = [cls.__module__.partition(".")[0] for cls in trainer._known_classes]
    return list(find_replacements(trainer, names, ("transformers", *known, *packages)))


def needed(trainer: "TrainerMixin", names: Collection[str], packages: Collection[str] = ()) -> list[Replacement]:
    """Return the results of :func:`replaced` that the tool's profile does not allow to be skipped."""
    return [each for each in replaced(trainer, names, packages) if not trainer._profile.can_skip(each)]


def check_loop_methods(trainer: "TrainerMixin") -> None:
    """Raise an error if a part of the stock loop is replaced, because the adapter runs its own."""
    if found := needed(trainer, internals.LOOP_METHODS):
        reject(f"replacing {', '.join(map(str, found))}")


def check_unused_methods(trainer: "TrainerMixin") -> None:
    """Name the replaced methods whose work the adapter does in another way, and refuse if that could delete files."""
    for replacement in needed(trainer, internals.UNUSED_METHODS):
        message = f"{replacement} has no effect, because Muster {internals.UNUSED_METHODS[replacement.name]} itself"
        # Transformers 5 ignores these methods too.
        rotates = replacement.name in internals.ROTATION_METHODS and hasattr(transformers.Trainer, replacement.name)
        if rotates and trainer.args.save_total_limit:
            message += "; remove save_total_limit, and delete them in a callback's on_save"
            warn(require_allowed("ignored-rotation", message), kind="accepted")
        else:
            warn(message, kind="unknowable")


def has_own_clipping(trainer: "TrainerMixin") -> bool:
    """Return whether any function through which the stock loop clips gradients is replaced."""
    return bool(
        replaced(trainer, internals.CLIPPING_METHODS)
        or any(find_replacements(trainer.accelerator, ["clip_grad_norm_"], ["accelerate"]))
        or any(find_replacements(torch.nn.utils, ["clip_grad_norm_"], ["torch"]))
    )
