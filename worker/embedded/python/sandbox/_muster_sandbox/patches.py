"""Replaces the functions of libraries, without importing any that the program does not use."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import update_wrapper
from importlib.machinery import ModuleSpec
from types import MethodType, ModuleType
from typing import Any

# Receives the original function, followed by the arguments of a call.
Substitute = Callable[..., Any]

_pending: dict[str, dict[str, Substitute]] = {}


def patch(module: str, substitutes: dict[str, Substitute]) -> None:
    """Replace functions such as ``save`` or ``Model.save``, now or when their module is imported."""
    if sys.modules.get(module):
        _apply(sys.modules[module], substitutes)
    else:
        _pending.setdefault(module, {}).update(substitutes)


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


class _Finder:
    """Delegates to the later finders, and applies a module's patches once it has been executed."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name not in _pending:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (finder.find_spec(name, path, target) for finder in later if hasattr(finder, "find_spec"))
        spec = next(filter(None, specs), None)
        if spec and spec.loader:
            spec.loader = _Loader(spec.loader)  # type: ignore[assignment]
        return spec


class _Loader:
    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: Any) -> None:
        name = module.__spec__.name
        module.__spec__.loader = module.__loader__ = self._loader
        self._loader.exec_module(module)
        _apply(sys.modules.get(name, module), _pending[name])


sys.meta_path.insert(0, _Finder())
