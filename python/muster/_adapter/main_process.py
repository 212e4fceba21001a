"""Makes Accelerate treat Muster's rank 0 as its main process. Without a process group, every rank would act as one.

A process can have two roles, and gains them when it replaces a rank 0 that has failed:

=========================  ======================  ==============================
Role                       Without replica groups  With replica groups
=========================  ======================  ==============================
``is_first``               rank 0                  position 0 of the first group
``takes_part_in_saving``   rank 0                  all members of the first group
=========================  ======================  ==============================
"""

import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache, wraps
from typing import Any

import torch
from accelerate import PartialState

from muster import _warnings
from muster._adapter.run import AdapterRun
from muster._host import kept_rank
from muster._host.relaunch import expect_run, has_process_group, require_ranks
from muster._internals import others
from muster._loop.barrier import BARRIER
from muster._plan import launch_plan

_run: AdapterRun | None = None
_has_lock = False


def is_first() -> bool:
    """Return whether this process is the one that prints and writes files."""
    if _run is not None:
        return _run.is_first
    return kept_rank.note_answer(launch_plan().is_first)


def takes_part_in_saving() -> bool:
    """Return whether this process has to run the code that saves the model, which uses collectives in a group."""
    if _run is not None:
        return _run.in_first_group
    plan = launch_plan()
    return bool(plan.group_setting("in_first_group")) if plan.is_in_group else plan.is_first


def set_run(run: AdapterRun) -> None:
    """Use ``run`` from now on to determine this process's roles."""
    global _run
    _run = run


def warn(message: str, *, kind: _warnings.Kind) -> None:
    """Print a warning on rank 0."""
    if is_first():
        _warnings.warn(message, kind=kind)


def leave_torchrun_mode(num_shards: int, is_default: bool) -> None:
    """If the script was launched in torchrun mode, have ``muster run`` relaunch it, or exit with instructions."""
    expect_run()
    if not launch_plan().is_on_rank:
        # `TrainingArguments` has created this group from torchrun's variables, which the next launch does not have.
        if has_process_group() and (launch_plan().relaunch_file or torch.distributed.get_world_size() > 1):
            torch.distributed.destroy_process_group()
        require_ranks(num_shards, is_default)


@cache
def patch_partial_state() -> None:
    """Patch ``PartialState``. This has no effect in torchrun mode or outside Muster."""
    patches = others.PartialStatePatches(PartialState)
    for patch in patches.is_main:
        patch.wrap(override_on_other_ranks, value=False)
    for patch in patches.main_first:
        patch.wrap(with_lock)
    if BARRIER.open():
        patches.barrier.wrap(_with_barrier)


def override_on_other_ranks(original: property, value: int) -> property:
    """Return a property that has ``value`` everywhere but on rank 0."""
    return property(lambda self: original.__get__(self) if is_first() or has_process_group() else value)


def with_lock(original: Callable[..., AbstractContextManager[None]]) -> Callable[..., Any]:
    """Admit rank 0 first. The others then take a lock, which also works on the machines that do not have that rank."""

    @contextmanager
    def locked(*args: Any, **kwargs: Any) -> Iterator[None]:
        if _has_lock or has_process_group() or launch_plan().job is None:
            with original(*args, **kwargs):
                yield
        else:
            with BARRIER.first_rank_first(), _machine_lock():
                yield

    return locked


@contextmanager
def _machine_lock() -> Iterator[None]:
    global _has_lock
    # The ranks on a machine share their working directory, and locking it leaves no file behind.
    directory = os.open(".", os.O_RDONLY)
    try:
        fcntl.flock(directory, fcntl.LOCK_EX)
        _has_lock = True
        yield
    finally:
        _has_lock = False
        # Closing is not enough if a forked child has inherited the descriptor.
        fcntl.flock(directory, fcntl.LOCK_UN)
        os.close(directory)


def _with_barrier(original: Callable[[PartialState], None]) -> Callable[[PartialState], None]:
    @wraps(original)
    def wait_for_everyone(state: PartialState) -> None:
        # Inside `main_process_first`, rank 0 may be waiting for this process's lock.
        if has_process_group() or _has_lock:
            original(state)
        else:
            BARRIER.wait("wait_for_everyone")

    return wait_for_everyone
