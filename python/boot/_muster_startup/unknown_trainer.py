"""Refuses a trainer that ``--adapt --group-size`` does not know, because it would train to its end without protection.

Such a trainer updates weights while the launch has no run. A correct program does that too if it fits something small
before its trainer starts, so an update is refused only if it involves the replica group, or if no run can follow.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from weakref import WeakKeyDictionary

from . import exits
from .imports import when_imported
from .warnings import warn

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from torch import Tensor
    from torch.optim import Optimizer

    from .plan import LaunchPlan

_REMEDIES = (
    "run it with `muster run --torchrun`, without --adapt and --group-size, which restarts from your last checkpoint,"
    " or add muster.Run to it (see docs/guides/own-trainer.md)"
)
# A longer fit within one process is probably the program's training.
_MAX_SILENT_FIT_S = 60


def install(plan: LaunchPlan) -> None:
    """Watches the steps of all optimizers until this process creates its run."""
    if plan.exits_folder and not exits.has_training_started():
        when_imported("torch.optim.optimizer", _Watch(is_first=plan.is_first).start)


class _Watch:
    """Judges the updates that precede the run."""

    def __init__(self, is_first: bool) -> None:
        self._may_warn = is_first
        self._first_update_s: float | None = None
        # The number of collectives at each optimizer's previous update.
        self._num_collectives: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()

    def start(self, module: Any) -> None:
        # The program may start a tool that has an older PyTorch of its own.
        if hasattr(module, "register_optimizer_step_pre_hook"):
            exits.before_training(module.register_optimizer_step_pre_hook(self._before_update).remove)

    def _before_update(self, optimizer: Optimizer, *_: object) -> None:
        gradients = list(_gradients(optimizer))
        # State-dict code creates an optimizer's state with a step on zeros.
        if exits.has_training_started() or not any(map(_has_nonzero_value, gradients)):
            return
        is_distributed = any(map(_is_dtensor, gradients)) or self._follows_collective(optimizer)
        if is_distributed or not _may_run_follow():
            raise SystemExit(f"error: --adapt does not know this program's trainer, and cannot protect it; {_REMEDIES}")
        self._warn_if_long()

    def _follows_collective(self, optimizer: Optimizer) -> bool:
        """Returns whether the process has communicated since this optimizer's previous update, as DDP does."""
        count = sum(map(_count_collectives, _process_groups()))
        previous = self._num_collectives.get(optimizer, count)
        self._num_collectives[optimizer] = count
        return count > previous

    def _warn_if_long(self) -> None:
        now_s = time.monotonic()
        if self._first_update_s is None:
            self._first_update_s = now_s
        if self._may_warn and now_s - self._first_update_s > _MAX_SILENT_FIT_S:
            self._may_warn = False
            warn(
                f"the program has trained for {_MAX_SILENT_FIT_S} s without a trainer that --adapt knows, and a failure"
                f" repeats that work; if no such trainer follows, {_REMEDIES}",
                kind="unknowable",
            )


def _may_run_follow() -> bool:
    """Returns whether this process, or a later one of the command, may still create a run."""
    # `adapt` imports the package together with a known framework, which may load its trainer's module much later.
    if "muster" in sys.modules:
        return True
    # The keeper gives the command its own process group. Any other process may be a step that prepares the training.
    is_whole_command = os.getpid() == os.getpgrp()
    return not (is_whole_command or _process_groups())


def _gradients(optimizer: Optimizer) -> Iterator[Tensor]:
    for group in optimizer.param_groups:
        yield from (parameter.grad for parameter in group["params"] if parameter.grad is not None)


def _is_dtensor(tensor: Tensor) -> bool:
    return hasattr(tensor, "device_mesh")


def _has_nonzero_value(gradient: Any) -> bool:
    """Reads only this process's part, because the other members may not be in this call."""
    values = gradient.to_local() if _is_dtensor(gradient) else gradient
    if values.is_sparse:
        values = values.coalesce().values()
    # The tensors of a memory estimate have no values.
    return values.untyped_storage().device.type != "meta" and bool(values.any())


def _process_groups() -> list[Any]:
    c10d = sys.modules.get("torch.distributed.distributed_c10d")
    return list(c10d._world.pg_map) if c10d else []


def _count_collectives(group: Any) -> int:
    try:
        return int(group._get_sequence_number_for_group())
    except (AttributeError, RuntimeError):
        # Only some backends count, such as NCCL and gloo.
        return 0
