"""Recognizes clock readings and durations by their values."""

import datetime
import math
import time
from collections.abc import Callable
from typing import Any

# On Linux and macOS, `perf_counter` is the monotonic clock.
CLOCKS: dict[str, Callable[[], Any]] = {
    "time": time.time,
    "monotonic": time.monotonic,
    "time_ns": time.time_ns,
    "datetime": datetime.datetime.now,
}

# A program may read a clock before it imports this package, as when it first prepares its data.
_MAX_STARTUP_S = 3600
_PROGRAM_START = time.monotonic() - _MAX_STARTUP_S


def clock_of(value: Any, since: float = _PROGRAM_START) -> str | None:
    """Return the name of the clock that has shown ``value`` at some point since ``time.monotonic()`` was ``since``."""
    if type(value) is datetime.datetime and value.tzinfo is None:
        readings = {"datetime": (value.timestamp() if value.year > 1970 else 0.0, time.time())}
    elif type(value) is int and value.bit_length() < 64:
        readings = {"time_ns": (value / 1e9, time.time())}
    elif type(value) is float and math.isfinite(value):
        readings = {"time": (value, time.time())}
        # This clock starts at 0, so a loss can be in its range. Unlike a loss, it counts whole nanoseconds.
        if value > 1 and round(value, 9) == value and not _is_round(value):
            readings["monotonic"] = value, time.monotonic()
    else:
        return None
    max_age_s = time.monotonic() - since
    return next((name for name, (seconds, now) in readings.items() if 0 <= now - seconds <= max_age_s), None)


def may_be_duration(value: Any, limit_s: float) -> bool:
    """Return whether a value can be a sum of differences between clock readings, of at most ``limit_s``."""
    if type(value) is not float or not 0 < value <= limit_s or _is_round(value):
        return False
    is_in_wall_clock_ticks = value % math.ulp(time.time()) == 0
    # Each of the two readings was rounded to a float.
    is_in_nanoseconds = abs(round(value, 9) - value) <= 2 * math.ulp(time.monotonic())
    return is_in_wall_clock_ticks or is_in_nanoseconds


def _is_round(value: float) -> bool:
    return abs(round(value, 3) - value) <= 1e-12
