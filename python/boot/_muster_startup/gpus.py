"""Keeps a program on the GPUs that Muster has assigned, although it sets ``CUDA_VISIBLE_DEVICES`` itself.

The program's value selects among the assigned GPUs, as it would on a machine with only those. If it names any other,
the program gets all assigned GPUs.
"""

import os
import sys

from . import environment, exits
from .plan import LaunchPlan

_VARIABLE = "CUDA_VISIBLE_DEVICES"
# Set once the note is printed.
_NOTE_VARIABLE = "MUSTER_PROGRAM_GPUS_NOTED"


def install(plan: LaunchPlan) -> None:
    """Corrects the value that a shell has set, and each that this process assigns to ``os.environ``."""
    text = plan.gpus
    # The training process chooses the GPUs of its own children.
    if text is None or exits.has_training_ancestor():
        return
    assigned = text.split(",") if text else []
    environment.change_assignments(_VARIABLE, lambda value: _select(value, assigned, plan))
    os.environ[_VARIABLE] = os.environ.get(_VARIABLE, text)


def _select(value: str, assigned: "list[str]", plan: LaunchPlan) -> str:
    if value.strip() in ("", "-1"):
        return value
    selected = []
    for entry in value.replace(" ", "").strip(",").split(","):
        matches = [uuid for index, uuid in enumerate(assigned) if entry == str(index) or uuid.startswith(entry)]
        if not matches:
            if plan.is_first:
                _print_note(value)
            return ",".join(assigned)
        selected.append(matches[0])
    return ",".join(selected)


def _print_note(value: str) -> None:
    if _NOTE_VARIABLE not in os.environ:
        os.environ[_NOTE_VARIABLE] = "1"
        print(
            f"note: ignoring the program's {_VARIABLE}={value}, because Muster assigns the GPUs of each rank; to choose"
            " the job's GPUs, set that variable for `muster run`, or pass --device unmanaged",
            file=sys.stderr,
            flush=True,
        )
