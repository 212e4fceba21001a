"""Prints warnings, each with a declared kind, and refuses results that are known to be wrong. See ADR 78."""

import logging
from typing import Literal

from muster._plan import launch_plan

# The reason why the program may continue:
# - "speed": the result is the same, but takes more time or memory.
# - "rounding": the result differs only in its rounding.
# - "unknowable": Muster cannot tell whether the result is the intended one, as with a guess from the loss's graph.
# - "accepted": the user has asked for this with an explicit option, which the message names.
# - "service": the warning is not about training, but about a tracker, a log or the like.
Kind = Literal["speed", "rounding", "unknowable", "accepted", "service"]


class Refusal(RuntimeError):
    """Stops a program before it computes a result that is known to be wrong."""


def warn(message: str, *, kind: Kind) -> None:
    """Print a warning in this process."""
    logging.getLogger("muster").warning("warning: %s", message, extra={"kind": kind})


def require_allowed(name: str, message: str) -> str:
    """Raise a :class:`Refusal`, unless the user has passed ``--allow name``. Returns the warning to print instead."""
    plan = launch_plan()
    option = f"MUSTER_ALLOW={name}" if plan.job is None else f"--allow {name}"
    if name not in plan.allowed:
        raise Refusal(f"{message}. If this is intended, run with {option}")
    return f"{message} ({option})"
