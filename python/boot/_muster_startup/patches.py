"""Replaces the functions of libraries, without importing any that the program does not use."""

from __future__ import annotations

import builtins
import io
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import update_wrapper
from types import MethodType, ModuleType
from typing import Any

from .imports import when_imported

# Receives the original function, followed by the arguments of a call.
Substitute = Callable[..., Any]


def patch(module: str, substitutes: dict[str, Substitute]) -> None:
    """Replace functions such as ``save`` or ``Model.save``, now or when their module is imported."""
    when_imported(module, lambda imported: _apply(imported, substitutes))


def wrap(original: Any, substitute: Substitute) -> Any:
    """Return an object that resembles ``original``, but calls ``substitute``."""
    if isinstance(original, type):

        def call(_: type, /, *args: Any, **kwargs: Any) -> Any:
            return substitute(original, *args, **kwargs)

        def is_instance(_: type, value: object) -> bool:
            return isinstance(value, original)

        members = {"__call__": call, "__instancecheck__": is_instance}
        return type("Substitute", (type,), members)(original.__name__, (), {})

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return substitute(original, *args, **kwargs)

    return update_wrapper(wrapper, original)


class _Function:
    """Takes the place of a built-in function. Like that, it does not become a method if a class stores it."""

    def __init__(self, original: Any, substitute: Substitute) -> None:
        # This copies the attributes of a function that has already been replaced.
        update_wrapper(self, original)
        self._original = original
        self._substitute = substitute

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._substitute(self._original, *args, **kwargs)

    def __reduce__(self) -> str:
        return str(self._original.__name__)


def replace_function(module: ModuleType, name: str, substitute: Substitute) -> None:
    """Replace a built-in function of ``os`` or ``io``."""
    original = getattr(module, name)
    function = _Function(original, substitute)
    # Pickle finds a function by its module and name.
    function.__module__ = module.__name__
    setattr(module, name, function)
    # In Python 3.10, `pathlib` has its own references.
    accessor = getattr(sys.modules.get("pathlib"), "_NormalAccessor", None)
    if getattr(accessor, name, None) is original:
        setattr(accessor, name, function)


def replace_open(substitute: Substitute) -> None:
    """Replace the built-in ``open``."""
    replace_function(io, "open", substitute)
    builtins.open = io.open


def _apply(module: ModuleType, substitutes: dict[str, Substitute]) -> None:
    # The wrappers keep their originals alive, so the ids stay unique.
    wrappers = {}
    for path, substitute in substitutes.items():
        class_name, _, name = path.rpartition(".")
        owner = getattr(module, class_name, None) if class_name else module
        # Each version of a library has only some of the functions.
        if (original := getattr(owner, name, None)) is None:
            continue
        wrapper = wrappers[id(original)] = wrap(original, substitute)
        is_static = isinstance(vars(owner).get(name), (staticmethod, classmethod))
        setattr(owner, name, staticmethod(wrapper) if is_static else wrapper)
    _replace_aliases(wrappers)


def _replace_aliases(wrappers: dict[int, Any]) -> None:
    """Update the names that modules have already imported, or bound to a method."""
    for module in list(sys.modules.values()):
        # Ordinary attribute access would load a lazy module.
        with suppress(AttributeError):
            names = object.__getattribute__(module, "__dict__")
            for name, value in list(names.items()):
                if id(value) in wrappers:
                    names[name] = wrappers[id(value)]
                elif type(value) is MethodType and id(value.__func__) in wrappers:
                    names[name] = MethodType(wrappers[id(value.__func__)], value.__self__)
