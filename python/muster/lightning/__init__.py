"""Fault-tolerant training for Lightning: ``from muster.lightning import Trainer``.

All other names come from the ``lightning`` package, so ``import muster.lightning as L`` works too.
"""

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any

__all__ = ["Trainer"]

_spec = find_spec("lightning")
# A folder of that name in the script's directory has no origin.
if not (_spec and _spec.origin) and find_spec("pytorch_lightning"):
    sys.modules[__name__] = import_module("muster.pytorch_lightning")
else:
    import lightning

    from muster.lightning._stock import reexport as _reexport
    from muster.lightning._trainer import Trainer


def __getattr__(name: str) -> Any:
    if name == "LightningCLI":
        # Most programs do not need the command line parser, which is slow to import.
        from muster.lightning._cli import LightningCLI

        return LightningCLI
    if name.startswith("_") and name != "__version__":
        raise AttributeError(name)
    return _reexport(lightning, name)
