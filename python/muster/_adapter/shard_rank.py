"""Tells the view of an adapted program what its process is doing. Without ``--adapt``, these functions do nothing."""

from collections.abc import Iterator
from contextlib import contextmanager

from muster._adapter.divided_work import DividedWork
from muster._host.startup import process_view

_AFTER_TRAINING = (
    "only rank 0 runs the code after training, so the other parts would be missing; the job keeps its trained state, so"
    " let that code do all of the work, and run the same command again"
)


def initialize_group() -> None:
    """Record that the stock trainer would have created its process group by now."""
    if view := process_view():
        view.initialize()


@contextmanager
def training() -> Iterator[None]:
    """Enclose the steps of a trainer."""
    view = process_view()
    if view:
        view.enter("training")
    try:
        yield
    finally:
        if view:
            view.enter("after")
    if view and view.num_replicas > 1:
        DividedWork(lambda: view.has_read_world_size, view.is_program_module, _AFTER_TRAINING).watch()


@contextmanager
def computing(shard: int) -> Iterator[None]:
    """Enclose a training or validation batch, in which the program's rank is the number of its shard."""
    view = process_view()
    if view is None:
        yield
        return
    previous = view.shard
    view.shard = shard
    try:
        yield
    finally:
        view.shard = previous
