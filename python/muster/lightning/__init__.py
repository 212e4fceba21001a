"""Fault-tolerant training for Lightning: ``from muster.lightning import Trainer``.

All other names come from the ``lightning`` package, so ``import muster.lightning as L`` works too.
"""

from typing import Any

import lightning

from muster._adapter.versions import warn_if_untested
from muster.lightning._outputs import adopt_initial_rank
from muster.lightning._trainer import Trainer

__all__ = ["Trainer"]

warn_if_untested("lightning", lightning.__version__, "2.2.5", "2.6.6")
adopt_initial_rank()


def __getattr__(name: str) -> Any:
    if name == "LightningCLI":
        # Most programs do not need the command line parser, which is slow to import.
        from muster.lightning._cli import LightningCLI

        return LightningCLI
    if name.startswith("__") and name != "__version__":
        raise AttributeError(name)
    return getattr(lightning, name)
