"""Shows an adapted program one process for each shard, although it has no such process group. See ADR 75.

- ``callers``: tells the program's code, which gets this view, from the frameworks, which the adapters control.
- ``views``: the answers for each kind of job. The ``muster`` package reports the progress of training to them.
- ``distributed``: gives those answers through ``torch.distributed``. This module does so for torchrun's variables.
- ``one_process``: the collectives of a job with one shard.
- ``seeds``: gives every process the first rank's seed if the program adds its rank to it.
"""

import os
from functools import partial

from .. import environment
from ..plan import LaunchPlan
from . import callers, distributed, seeds
from .views import GroupView, ReplicaView, View

# The view of this process, once it has one.
view: "View | None" = None


def install(plan: LaunchPlan) -> None:
    """Chooses the view of an adapted program. A single replica group needs none, because its processes are real."""
    global view
    if view is not None or (plan.kind == "groups" and plan.adapted_replicas == 1):
        return
    if plan.kind == "groups":
        view = GroupView(plan)
    else:
        view = ReplicaView(plan)
        if not plan.is_first:
            seeds.install()
    for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE", "RANK", "WORLD_SIZE"):
        environment.answer(name, partial(_find_variable, view, os.environb.get(name.encode())))
    distributed.install(view)


def _find_variable(view: View, initial: "bytes | None", name: str) -> "str | None":
    """The frameworks would take these variables as an order to create a process group. An assignment overrides them."""
    frame = callers.find_caller()
    is_shown = callers.is_program(frame) and os.environb.get(name.encode()) == initial
    value = view.variable(name, frame) if is_shown else None
    return None if value is None else str(value)
