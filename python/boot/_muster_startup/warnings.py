"""The counterparts of ``muster._warnings``, because this package cannot import that one."""

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Literal

    from .plan import LaunchPlan

    Kind = Literal["speed", "rounding", "unknowable", "accepted", "service"]


def warn(message: str, *, kind: "Kind") -> None:
    """Prints a warning in this process. ``kind`` declares why the program may continue."""
    print(f"warning: {message}", file=sys.stderr, flush=True)


def require_allowed(name: str, message: str, plan: "LaunchPlan") -> None:
    """Ends this process with an error, or prints a warning if the user has passed ``--allow name``."""
    if name not in plan.allowed:
        advice = f"If this is intended, run with --allow {name} to turn this error into a warning"
        raise SystemExit(f"error: {message}. {advice}")
    if plan.is_first:
        warn(f"{message} (--allow {name})", kind="accepted")
