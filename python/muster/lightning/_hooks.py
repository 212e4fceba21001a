"""Helpers that call the hooks of a trainer's callbacks and module."""

from typing import Any

from lightning.pytorch import Trainer

from muster._types import Batch
from muster.lightning import _internals as internals
from muster.lightning._code import uses_argument


def call_hooks(trainer: Trainer, name: str, *args: object) -> Any:
    """Call a hook on every callback, and then on the module. Returns the module's result."""
    internals.call_callback_hooks(trainer, name, *args)
    return internals.call_module_hook(trainer, name, *args)


def needs_outputs_and_batches(trainer: Trainer, stage: str) -> tuple[bool, bool]:
    """Return whether a batch hook of ``"train"`` or ``"validation"`` uses the step's outputs, and the batch."""
    start = f"on_{stage}_batch_start"
    end = f"on_{stage}_batch_end"
    needs_outputs = _any_hook_uses(trainer, end, position=0)
    needs_batches = _any_hook_uses(trainer, start, position=0) or _any_hook_uses(trainer, end, position=1)
    return needs_outputs, needs_batches


def _any_hook_uses(trainer: Trainer, name: str, position: int) -> bool:
    """Return whether the module or a callback uses a hook argument. ``position`` is its index in the module's hook."""
    by_callback = any(uses_argument(getattr(callback, name), position + 2) for callback in trainer.callbacks)
    return by_callback or uses_argument(getattr(trainer.lightning_module, name), position)


def to_device(trainer: Trainer, batch: Batch, loader: int = 0) -> Batch:
    """Prepare a batch for the module, with its precision and transfer hooks."""
    converted = trainer.precision_plugin.convert_input(batch)
    converted = internals.before_batch_transfer(trainer.lightning_module, converted, dataloader_idx=loader)
    return internals.call_strategy_hook(trainer, "batch_to_device", converted, dataloader_idx=loader)
