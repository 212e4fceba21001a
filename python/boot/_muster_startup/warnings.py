"""The functions of ``muster._warnings``, for this package, which cannot import that one."""

import sys

from .plan import read_plan

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Literal

    Kind = Literal["speed", "rounding", "unknowable", "accepted", "service"]


def warn(message: str, *, kind: "Kind") -> None:
    """Prints a warning in this process. ``kind`` declares why the program may continue."""
    print(f"warning: {message}", file=sys.stderr, flush=True)


def require_allowed(name: str, message: str) -> str:
    """Ends the program, unless the user has passed ``--allow name``. Returns the warning to print instead."""
    plan = read_plan()
    if plan is None or name not in plan.allowed:
        # These hooks run inside other libraries, which could catch an ordinary exception.
        raise SystemExit(f"error: {message}. If this is intended, run with --allow {name}")
    return f"{message} (--allow {name})"
