"""Refuses a hook's own sums and gathers in a replica group. Each member already has the results of all members."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from lightning.pytorch import LightningModule
from torch.distributed import ProcessGroup, ReduceOp

from muster._internals import distributed, frames
from muster._warnings import refusal_error
from muster.lightning import _internals as internals

# These hooks see only this member's batch.
_LOCAL_HOOKS = ("on_before_batch_transfer", "on_after_batch_transfer", "on_before_backward")

# The modules between those methods and the code that asked for the collective.
_WRAPPERS = (
    __name__,
    "_muster_startup.patches",
    "_muster_startup.process_view.distributed",
    "torch.autograd.function",
    "torch.distributed.c10d_logger",
    "torch.distributed.distributed_c10d",
    "torch.distributed.nn.functional",
    "typing_extensions",
    "warnings",
    "_py_warnings",
)


def refuse_collectives_in_hooks(module: LightningModule, patches: ExitStack) -> None:
    """Guard the hooks of a ``LightningModule`` and of its callbacks, until ``patches`` is closed."""
    for name, patch in distributed.collective_patches().items():
        guarded = _guarded(patch.current(), module, is_reduction=name in distributed.REDUCTIONS)
        patches.enter_context(patch.installed(guarded))


def _guarded(original: Callable[..., object], module: LightningModule, is_reduction: bool) -> Callable[..., object]:
    def method(group: ProcessGroup, *args: Any, **kwargs: Any) -> Any:
        hook = internals.current_hook(module) or ""
        if hook.startswith("on_") and hook not in _LOCAL_HOOKS and group.size() > 1:
            operation = next((each.reduceOp for each in args if hasattr(each, "reduceOp")), ReduceOp.SUM)
            # A `ReduceOp` equals its type only on the left of the comparison, so `in` would not find it.
            if any(operation == kind for kind in (ReduceOp.SUM, ReduceOp.PRODUCT)) and _is_called_by_hook():
                raise refusal_error(
                    f"{hook} {'sums' if is_reduction else 'gathers'} with torch.distributed, but every member already"
                    f" has the results of all members, which would count {group.size()} times; remove the call (for a"
                    " metric created in the hook, pass sync_on_compute=False), or if the members' values differ, use"
                    " DTensor.from_local(...).full_tensor()",
                    RuntimeError,
                )
        return original(group, *args, **kwargs)

    return method


def _is_called_by_hook() -> bool:
    """Return False for the collectives of a model's forward pass, and for those of PyTorch and Muster themselves."""
    modules = frames.calling_modules()
    caller = next(name for name in modules if name not in _WRAPPERS)
    return not caller.startswith(("torch.", "muster.")) and "torch.nn.modules.module" not in modules
