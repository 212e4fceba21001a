"""Records what a program reads, so that the next command can tell what has changed. See ADR 74.

- ``recorder``: follows a process through its phases. The ``muster`` package calls it.
- ``reads``, ``writes`` and ``modules``: turn its file operations and imports into entries of the ``journal``.
- ``places``: tells the user's files from all others.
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
