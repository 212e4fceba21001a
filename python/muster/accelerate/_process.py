"""The number of shards, and Accelerate's view of the processes that they stand for."""

from collections.abc import Callable
from functools import wraps
from typing import Any

from accelerate.state import PartialState

from muster._adapter.main_process import is_first, leave_torchrun_mode, patch_partial_state
from muster._host.relaunch import has_process_group, num_requested_ranks
from muster._plan import launch_plan
from muster._run import require_at_least
from muster.accelerate import _internals as internals


def choose_shards(requested: int | None) -> int:
    """Return the job's number of shards, or choose one if it has none yet."""
    require_at_least(1, shards=requested)
    default = num_requested_ranks()
    leave_torchrun_mode(requested or default, is_default=requested is None)
    if launch_plan().is_on_rank:
        return launch_plan().num_shards or requested or default
    return requested or 1


def follow_first_rank() -> None:
    """Patch Accelerate's global state. A stock ``Accelerator`` outside Muster is not affected."""
    if launch_plan().is_in_group:
        return
    patch_partial_state()
    for patch in internals.PROCESS_DECORATORS:
        patch.wrap(_only_on_first_rank)
    # Each `AcceleratorState()` overwrites a plain attribute. Prepared schedulers step this many times.
    num_processes = property(
        lambda state: vars(state).get("num_shards") or vars(state)["num_processes"],
        lambda state, value: vars(state).update(num_processes=value),
    )
    internals.NUM_PROCESSES.install(num_processes)


def _only_on_first_rank(decorator: Callable[..., Any]) -> Callable[..., Any]:
    """Make a decorator choose the process at each call, because the role of rank 0 can move."""

    @wraps(decorator)
    def decorate(state: PartialState, function: Callable[..., Any]) -> Any:
        if has_process_group():
            return decorator(state, function)
        return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs) if is_first() else None)

    return decorate
