"""Marks the file operations of this package, which are neither recorded nor redirected."""

from _thread import get_ident

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

_busy_threads: "set[int]" = set()


def is_unobserved() -> bool:
    """Returns whether this thread is inside :func:`call_unobserved`."""
    return get_ident() in _busy_threads


def call_unobserved(function: "Callable[..., Any]", *arguments: "Any", **options: "Any") -> "Any":
    """Calls a function whose file operations are not the program's."""
    thread = get_ident()
    if thread in _busy_threads:
        return function(*arguments, **options)
    _busy_threads.add(thread)
    try:
        return function(*arguments, **options)
    finally:
        _busy_threads.discard(thread)
