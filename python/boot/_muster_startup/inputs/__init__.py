"""Records what a program reads, so that the next command can tell what has changed. See ADR 74.

- ``recorder``: follows a process through its phases. The ``muster`` package calls it.
- ``hooks``: observes file operations, and ``variables`` the reads of environment variables.
- ``reads``, ``writes`` and ``modules``: turn those into entries of the ``journal``.
- ``places``: tells the user's files from all others.
- ``results``: protects the results of a finished job whose program runs again.
- ``restart``: protects the files of a running job from the set-up code of a restarted process.
"""

from ..plan import LaunchPlan
from .recorder import Recorder

# The recorder of this process, once it has one.
recorder: "Recorder | None" = None


def start(plan: LaunchPlan) -> "Recorder | None":
    """Starts recording, unless that has been done. Returns None if the record cannot be opened."""
    global recorder
    if recorder is None and plan.inputs:
        try:
            recorder = Recorder(plan, plan.inputs)
        except OSError:
            # This process runs under another account or in another container than its keeper, or the disk is full.
            return None
    return recorder
