"""Shows torchrun's variables to the program. The frameworks would take them as an order to create a process group."""

import os

from . import callers
from .views import View

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

_NAMES = ("LOCAL_RANK", "LOCAL_WORLD_SIZE", "RANK", "WORLD_SIZE")
# The names as `os.environ` lists them. They are equal to those above, but other objects. A copy of the environment
# looks up these, and gets the real values, because it may become the environment of a child process.
_LISTED_NAMES = {name: name.encode().decode() for name in _NAMES}


def install(view: View) -> None:
    """Patches ``os.environ``. A value that the program assigns takes precedence."""
    mapping: Any = type(os.environ)
    get_item = mapping.__getitem__
    iterate = mapping.__iter__
    initial = {name: os.environ.get(name) for name in _NAMES}

    def __getitem__(self: "Any", key: "Any") -> "Any":
        if self is not os.environ or key not in _NAMES or key is _LISTED_NAMES[key]:
            return get_item(self, key)
        frame = callers.find_caller()
        if callers.is_program(frame) and _real_value(key) == initial[key]:
            value = view.variable(key, frame)
            if value is not None:
                return str(value)
        return get_item(self, key)

    def __iter__(self: "Any") -> "Iterator[Any]":
        for name in iterate(self):
            yield _LISTED_NAMES.get(name, name)

    mapping.__getitem__ = __getitem__
    mapping.__iter__ = __iter__


def _real_value(name: str) -> "str | None":
    value = os.environb.get(name.encode())
    return None if value is None else os.fsdecode(value)
