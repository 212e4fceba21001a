"""Tells the view of an adapted program what its process is doing. Without ``--adapt``, these functions do nothing."""

from collections.abc import Iterator
from contextlib import contextmanager

from muster._host.startup import process_view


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
