"""Measures a framework's trainer for ``muster check --adapt``, in the same way in a stock and an adapted program.

This package does not import ``muster``, which would change a stock program.

- ``plan``: the instructions of the command.
- ``transformers``, ``lightning`` and ``torchtitan``: the hooks. They load the remaining modules, which need PyTorch.
- ``recorder``: writes the records of one process.
- ``samples`` and ``updates``: short descriptions of a batch and of an optimizer's step.
- ``loaders``: finds out whether the data depends on random numbers.
- ``generators``: seeds and finds random generators.
"""

from __future__ import annotations

from .. import launchers
from ..imports import when_imported
from ..plan import LaunchPlan
from . import lightning, torchtitan, transformers
from .plan import read_observer_plan


def install(launch: LaunchPlan) -> None:
    """Hook the frameworks when they are imported, if this run of a check is to be observed."""
    torchtitan.hide_checkpoints(launch)
    plan = read_observer_plan(launch)
    if plan is None:
        return
    # Only an adapted program gets these seeds from Muster, but an unseeded script must start alike in both runs.
    for name in ("random", "numpy.random"):
        when_imported(name, lambda module: module.seed(0))
    when_imported("torch", lambda torch: torch.manual_seed(0))
    if plan.is_stock:
        # Each rank is already one of the processes that a launcher inside the command would start.
        launchers.install(launch)
    for framework in (lightning, torchtitan, transformers):
        framework.install(plan)
