"""Prints warnings, each with a declared kind, and refuses results that are known to be wrong. See ADR 78."""

import logging
import sys
import threading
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
    logger = logging.getLogger("muster")
    logger.warning("warning: %s", message, extra={"kind": kind})
    # The program may send its own log to a file, or show only errors there.
    handlers = logger.handlers + logging.root.handlers
    is_in_files = handlers and all(isinstance(handler, logging.FileHandler) for handler in handlers)
    if (is_in_files or not logger.isEnabledFor(logging.WARNING)) and logger.level <= logging.WARNING:
        print(f"warning: {message}", file=sys.stderr, flush=True)


def refusal_error(message: str, error_type: type[Exception] = ValueError) -> BaseException:
    """Return the exception that refuses a program or one of its settings.

    With ``--adapt``, it prints one line. The program is then often a tool whose traceback means nothing to the user,
    and which could catch an ordinary exception and continue without training.
    """
    # In any other thread, `SystemExit` would end only that thread, and print nothing.
    if launch_plan().adapted_replicas and threading.current_thread() is threading.main_thread():
        return SystemExit(f"error: {message}")
    return error_type(message)


def require_allowed(name: str, message: str) -> str:
    """Refuse the program, unless the user has passed ``--allow name``. Returns the warning to print instead."""
    plan = launch_plan()
    option = f"MUSTER_ALLOW={name}" if plan.job is None else f"--allow {name}"
    if name not in plan.allowed:
        advice = f"If this is intended, run with {option} to turn this error into a warning"
        raise refusal_error(f"{message}. {advice}", Refusal)
    return f"{message} ({option})"
