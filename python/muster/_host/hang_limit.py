"""The timeout that a script has chosen for its collectives. The job's hang limit is at least that long."""

import math
from datetime import timedelta

_MAX_SECONDS = 365 * 24 * 3600

_seconds = 0


def extend_to(timeout: timedelta | float | None) -> None:
    """Record a trainer's timeout, such as ``ddp_timeout`` in seconds. Call this before training starts."""
    global _seconds
    if isinstance(timeout, timedelta):
        timeout = timeout.total_seconds()
    if timeout is not None:
        _seconds = max(_seconds, math.ceil(min(timeout, _MAX_SECONDS)))


def seconds() -> int:
    """Return the longest recorded timeout, or 0."""
    return _seconds
