"""Recognizes clock readings."""

import datetime
import time
from collections.abc import Callable

# On Linux and macOS, `perf_counter` is the monotonic clock. Checkpoints hold these names.
CLOCKS: dict[str, Callable[[], object]] = {
    "time": time.time,
    "monotonic": time.monotonic,
    "time_ns": time.time_ns,
    "datetime": datetime.datetime.now,
}

PROGRAM_START = time.monotonic()


def clock_of(value: object, since: float) -> str | None:
    """Return the name of the clock that has shown ``value`` since ``time.monotonic()`` was ``since``.

    On a machine that has just booted, the monotonic clock shows numbers as small as a loss. ``since`` should therefore
    be the last time at which the value was seen to be another one.
    """
    if type(value) is float:
        if since <= value <= time.monotonic():
            return "monotonic"
        return "time" if _is_recent_date(value) else None
    if type(value) is int and value.bit_length() < 64:
        return "time_ns" if _is_recent_date(value / 1e9) else None
    if type(value) is datetime.datetime and value.tzinfo is None and value.year > 1970:
        return "datetime" if _is_recent_date(value.timestamp()) else None
    return None


def _is_recent_date(timestamp: float) -> bool:
    return 0 <= time.time() - timestamp <= time.monotonic() - PROGRAM_START
