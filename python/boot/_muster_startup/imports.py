"""Runs a function once the program has imported a module. Importing it here would slow down every start."""

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from importlib.machinery import ModuleSpec
    from typing import Any

# The functions to call after each import of a module.
_callbacks: "dict[str, list[Callable[[Any], object]]]" = {}


def when_imported(name: str, callback: "Callable[[Any], object]") -> None:
    """Calls ``callback`` with the module, now or at the end of its import."""
    if sys.modules.get(name):
        callback(sys.modules[name])
        return
    _callbacks.setdefault(name, []).append(callback)
    # A finder that comes earlier would hide the module from this one.
    if _FINDER not in sys.meta_path[:1]:
        sys.meta_path[:] = [_FINDER, *(finder for finder in sys.meta_path if finder is not _FINDER)]


class _Finder:
    """Delegates to the other finders, and wraps the loader that they return."""

    def __init__(self) -> None:
        # Another finder may search all finders too, which includes this one.
        self._searching: set[str] = set()

    def find_spec(self, name: str, path: "Any" = None, target: "Any" = None) -> "ModuleSpec | None":
        if name not in _callbacks or name in self._searching:
            return None
        self._searching.add(name)
        try:
            finders = [finder for finder in sys.meta_path if hasattr(finder, "find_spec")]
            specs = (finder.find_spec(name, path, target) for finder in finders)
            spec = next(filter(None, specs), None)
        finally:
            self._searching.discard(name)
        if spec and hasattr(spec.loader, "exec_module") and not isinstance(spec.loader, _Loader):
            spec.loader = _Loader(spec.loader)  # type: ignore[assignment]
        return spec


class _Loader:
    """Takes the place of a module's loader until the module is executed."""

    def __init__(self, loader: "Any") -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> "Any":
        return getattr(object.__getattribute__(self, "_loader"), name)

    def exec_module(self, module: "Any") -> None:
        name = module.__spec__.name
        module.__spec__.loader = self._loader
        module.__loader__ = self._loader
        self._loader.exec_module(module)
        for callback in list(_callbacks[name]):
            # A lazy package replaces itself in `sys.modules`.
            callback(sys.modules.get(name, module))


_FINDER = _Finder()
