"""Replaces the functions of libraries, without importing any that the program does not use."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import update_wrapper
from types import BuiltinFunctionType, MethodType, ModuleType

from .imports import when_imported

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# Receives the original function, followed by the arguments of a call.
Substitute = Callable[..., "Any"]


def patch(module: str, substitutes: dict[str, Substitute]) -> None:
    """Replace functions such as ``save`` or ``Model.save``, now or when their module is imported."""
    when_imported(module, lambda imported: _apply(imported, substitutes))


def replace(owner: object, name: str, substitute: Substitute) -> None:
    """Replace one method of a class or an instance."""
    setattr(owner, name, wrap(getattr(owner, name), substitute))


def wrap(original: Any, substitute: Substitute) -> Any:
    """Return an object that resembles ``original``, but calls ``substitute``."""
    if isinstance(original, type):

        def call(_: type, /, *args: Any, **kwargs: Any) -> Any:
            return substitute(original, *args, **kwargs)

        def is_instance(_: type, value: object) -> bool:
            return isinstance(value, original)

        members = {"__call__": call, "__instancecheck__": is_instance}
        return type("Substitute", (type,), members)(original.__name__, (), {"__module__": original.__module__})
    if isinstance(original, (BuiltinFunctionType, _Function)):
        return _Function(original, substitute)

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return substitute(original, *args, **kwargs)

    return update_wrapper(wrapper, original)


class _Function:
    """Takes the place of a built-in function. Like that, it does not become a method, and is pickled by its name."""

    def __init__(self, original: Any, substitute: Substitute) -> None:
        update_wrapper(self, original)
        self._original = original
        self._substitute = substitute

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._substitute(self._original, *args, **kwargs)

    def __reduce__(self) -> str:
        return str(self._original.__name__)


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
    """Update the names that other modules have already imported, or bound to a method. Pickle looks there too."""
    for module_name, module in list(sys.modules.items()):
        if issubclass(type(module), ModuleType) and not module_name.startswith(__package__):
            # Ordinary attribute access would load a lazy module.
            names = object.__getattribute__(module, "__dict__")
            for name, value in list(names.items()):
                if id(value) in wrappers:
                    names[name] = wrappers[id(value)]
                elif type(value) is MethodType and id(value.__func__) in wrappers:
                    names[name] = MethodType(wrappers[id(value.__func__)], value.__self__)
