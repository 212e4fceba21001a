"""Runs a function once the program has imported a module. Importing it here would slow down every start."""

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any


def when_imported(name: str, callback: "Callable[[Any], object]") -> None:
    """Calls ``callback`` with the module, now or at the end of its import."""
    if sys.modules.get(name):
        callback(sys.modules[name])
    else:
        sys.meta_path.insert(0, _Finder(name, callback))


class _Finder:
    """Delegates to the other finders, and extends the loader that they return."""

    def __init__(self, name: str, callback: "Callable[[Any], object]") -> None:
        self._name = name
        self._callback = callback
        self._is_searching = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> "Any":
        if name != self._name or self._is_searching:
            return None
        from importlib.machinery import SourceFileLoader
        from importlib.util import find_spec

        self._is_searching = True
        try:
            spec = find_spec(name)
        finally:
            self._is_searching = False
        # Other kinds of loader may be shared between modules.
        if spec and isinstance(spec.loader, SourceFileLoader):
            execute = spec.loader.exec_module

            def exec_module(module: "Any") -> None:
                vars(spec.loader).pop("exec_module", None)
                execute(module)
                self._callback(module)

            vars(spec.loader)["exec_module"] = exec_module
        return spec
