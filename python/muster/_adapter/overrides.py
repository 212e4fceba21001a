"""Temporary changes to the attributes of a framework's objects."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def overriding(owner: Any, **values: Any) -> Iterator[None]:
    """Set attributes, and restore them afterwards."""
    previous = {name: getattr(owner, name) for name in values}
    vars(owner).update(values)
    try:
        yield
    finally:
        vars(owner).update(previous)
