"""Temporary changes to the attributes of a framework's objects."""

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def overriding(owner: object, **values: object) -> Iterator[None]:
    """Set attributes, and restore them afterwards."""
    previous = {name: vars(owner)[name] for name in values if name in vars(owner)}
    vars(owner).update(values)
    try:
        yield
    finally:
        for name in values.keys() - previous.keys():
            delattr(owner, name)
        vars(owner).update(previous)
