"""Loads the hang watchdog's probe into a Python process when it imports torch.distributed.

Python imports this module at startup, because the rank puts its directory first in PYTHONPATH. A preloaded interpreter
has started earlier, and runs this file under another name. Every Python that the script starts loads it too, so it
avoids slow imports and recent syntax.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_HERE = os.path.dirname(os.path.abspath(__file__))
_C10D = "torch.distributed.distributed_c10d"


def _install_probe(c10d: "Any") -> None:
    path = os.path.join(_HERE, "_muster_probe.py")
    names: dict[str, Any] = {"__name__": "muster_watchdog"}
    try:
        with open(path, "rb") as file:
            exec(compile(file.read(), path, "exec"), names)
        names["install"](c10d, os.path.join(_HERE, "sample"))
    except Exception:
        # The script must run regardless. If the job has a hang timeout, its rank warns about the missing samples.
        pass


class _Finder:
    """Delegates to the other finders, and installs the probe once the module has been executed."""

    is_searching = False

    def find_spec(self, name: str, path: object = None, target: object = None) -> "Any":
        if name != _C10D or self.is_searching:
            return None
        from importlib.machinery import SourceFileLoader
        from importlib.util import find_spec

        self.is_searching = True
        try:
            spec: Any = find_spec(name)
        finally:
            self.is_searching = False
        # Other kinds of loader may be shared between modules.
        if spec and isinstance(spec.loader, SourceFileLoader):

            def exec_module(module: "Any") -> None:
                del spec.loader.exec_module
                spec.loader.exec_module(module)
                _install_probe(module)

            vars(spec.loader)["exec_module"] = exec_module
        return spec


def _import_shadowed_module() -> None:
    """Imports the sitecustomize module that this one hides, if there is one."""
    sys.path[:] = [entry for entry in sys.path if entry != _HERE]
    own = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


if _C10D in sys.modules:
    _install_probe(sys.modules[_C10D])
else:
    sys.meta_path.insert(0, _Finder())
if __name__ == "sitecustomize":
    _import_shadowed_module()
