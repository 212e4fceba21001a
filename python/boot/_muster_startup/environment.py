"""The only code that patches ``os.environ``. Other modules listen to its reads, answer them, or change assignments."""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType
    from typing import Any

# The name that a listener gets if the program looks through `os.environ.items()`.
ALL = "*"

# The modules through which any code reads a variable, such as with `os.getenv`.
_ACCESSORS = ("os", "collections.abc", "posixpath", __name__)

_mapping: "Any" = type(os.environ)
_get_item = _mapping.__getitem__
_iterate = _mapping.__iter__
_listeners: "list[Callable[[str, FrameType], None]]" = []
_answers: "dict[str, Callable[[str], str | None]]" = {}
# The answered names as `os.environ` lists them: equal strings, but other objects. A copy of the environment looks up
# these, and gets the real values, because it may become the environment of a child process.
_listed_names: "dict[str, str]" = {}
# `dict(os.environ)` lists the names, and then reads each. These are the names that it has yet to read, last first.
_copied_names: "list[Any]" = []


def listen(listener: "Callable[[str, FrameType], None]") -> None:
    """Calls ``listener`` with each name that is read, and the reading frame. A copy of all variables is no read."""
    _listeners.append(listener)
    _mapping.__getitem__ = _read
    _mapping.__iter__ = _list


def answer(name: str, find_value: "Callable[[str], str | None]") -> None:
    """Lets a function supply the value of a variable. It returns None for the real one."""
    _answers[name] = find_value
    _listed_names[name] = name.encode().decode()
    _mapping.__getitem__ = _read
    _mapping.__iter__ = _list


def change_assignments(name: str, change: "Callable[[str], str]") -> None:
    """Passes each value that the program assigns to a variable through ``change``."""
    set_item = _mapping.__setitem__

    def assign(self: "Any", key: "Any", value: "Any") -> None:
        set_item(self, key, change(value) if self is os.environ and key == name and isinstance(value, str) else value)

    _mapping.__setitem__ = assign


def _read(self: "Any", key: "Any") -> "Any":
    _notify(key)
    if key in _answers and self is os.environ and key is not _listed_names[key]:
        return _answers[key](key) or _get_item(self, key)
    return _get_item(self, key)


def _list(self: "Any") -> "Iterator[Any]":
    names = [_listed_names.get(name, name) for name in _iterate(self)]
    yield from names
    _copied_names[:] = reversed(names)


def _notify(key: "Any") -> None:
    # Unlike an index, a slice cannot fail if another thread empties the list.
    if _copied_names[-1:] == [key]:
        del _copied_names[-1:]
        return
    _copied_names.clear()
    if not isinstance(key, (str, bytes)):
        return
    name = os.fsdecode(key)
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__") in _ACCESSORS:
        if frame.f_code.co_name == "__iter__":
            name = ALL
        frame = frame.f_back
    for listener in _listeners:
        listener(name, frame)


# `torch.compile` then calls the function while it traces. Tracing into it would break the graph.
vars(_notify)["_dynamo_marked_constant"] = True
