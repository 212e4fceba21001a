"""Shows an adapted program one process for each shard, although it has no such process group. See ADR 75.

- ``callers``: tells the program's code, which gets this view, from the frameworks, which the adapters control.
- ``views``: the answers for each kind of job. The ``muster`` package reports the progress of training to them.
- ``distributed`` and ``variables``: give those answers through ``torch.distributed`` and ``os.environ``.
- ``one_process``: the collectives of a job with one shard.
- ``seeds``: gives every process the first rank's seed if the program adds its rank to it.
"""

from ..plan import LaunchPlan
from . import distributed, seeds, variables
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
    variables.install(view)
    distributed.install(view)
