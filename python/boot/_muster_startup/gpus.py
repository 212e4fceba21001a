"""Keeps a program on the GPUs that Muster has assigned, although it sets ``CUDA_VISIBLE_DEVICES`` itself.

The program's value selects among the assigned GPUs, as it would on a machine with only those. If it names any other,
the program gets all assigned GPUs.

A job with one process per machine has numbers instead of UUIDs. A value with only those numbers is kept, because Ray
derives such values from the variable. PyTorch's first use of CUDA verifies that the numbers mean the assigned GPUs.
"""

import os
import sys

from . import environment, exits
from .imports import when_imported
from .plan import LaunchPlan

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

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
    if text[:1].isdigit():
        uuids = (plan.rank_gpus or "").split(",")
        when_imported("torch.cuda", lambda cuda: cuda._lazy_call(lambda: _verify(cuda, uuids)))


def _select(value: str, assigned: "list[str]", plan: LaunchPlan) -> str:
    if value.strip() in ("", "-1"):
        return value
    entries = value.replace(" ", "").strip(",").split(",")
    if all(entry in assigned for entry in entries):
        return ",".join(entries)
    uuids = (plan.rank_gpus or "").split(",") if assigned and assigned[0].isdigit() else assigned
    selected = []
    for entry in entries:
        matches = [gpu for index, gpu in enumerate(assigned) if entry == str(index) or uuids[index].startswith(entry)]
        if not matches:
            if plan.is_first:
                _print_note(value)
            return ",".join(assigned)
        selected.append(matches[0])
    return ",".join(selected)


def _verify(cuda: "Any", assigned: "list[str]") -> None:
    """Raises an error if PyTorch sees one of the machine's other GPUs."""
    for index in range(cuda.device_count()):
        # Older versions of PyTorch do not report it.
        uuid = getattr(cuda.get_device_properties(index), "uuid", None)
        if uuid is not None and f"GPU-{uuid}" not in assigned:
            raise RuntimeError(
                f"{_VARIABLE}={os.environ.get(_VARIABLE)} includes GPU-{uuid}, which is not assigned to this job; leave"
                " CUDA_DEVICE_ORDER unchanged, or restart the worker if the machine's GPUs have changed"
            )


def _print_note(value: str) -> None:
    if _NOTE_VARIABLE not in os.environ:
        os.environ[_NOTE_VARIABLE] = "1"
        print(
            f"note: ignoring the program's {_VARIABLE}={value}, because Muster assigns the GPUs of each rank; to choose"
            " the job's GPUs, set that variable for `muster run`, or pass --device unmanaged",
            file=sys.stderr,
            flush=True,
        )
