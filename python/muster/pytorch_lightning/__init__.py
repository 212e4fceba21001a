"""The Lightning adapter for scripts that import ``pytorch_lightning``.

That package is a copy of ``lightning.pytorch`` with classes of its own, which the other's trainer does not accept. This
package therefore loads the modules of ``muster.lightning`` a second time, with their imports redirected.
"""

import builtins
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

import pytorch_lightning

__all__ = ["Trainer"]

_REDIRECTS = {
    "lightning.pytorch": "pytorch_lightning",
    "lightning.fabric": "lightning_fabric",
    "muster.lightning": __name__,
}


def _import(name: str, *args: Any, **kwargs: Any) -> ModuleType:
    """Implement the statement ``from name import ...``."""
    package = ".".join(name.split(".")[:2])
    return builtins.__import__(_REDIRECTS.get(package, package) + name.removeprefix(package), *args, **kwargs)


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__builtins__"] = {**vars(builtins), "__import__": _import}
        super().exec_module(module)


class _Finder:
    def find_spec(self, name: str, *_: Any, **__: Any) -> ModuleSpec | None:
        package, _dot, module = name.rpartition(".")
        if package != __name__:
            return None
        path = Path(__file__).parents[1] / "lightning" / f"{module}.py"
        return spec_from_file_location(name, path, loader=_Loader(name, str(path))) if path.is_file() else None


sys.meta_path.append(_Finder())
Trainer = import_module(f"{__name__}._trainer").Trainer


def __getattr__(name: str) -> Any:
    if name == "LightningCLI":
        return import_module(f"{__name__}._cli").LightningCLI
    if name.startswith("_") and name != "__version__":
        raise AttributeError(name)
    return import_module(f"{__name__}._stock").reexport(pytorch_lightning, name)
