"""Reports on a stream that is read again to reach a position: what that will cost, and how far it has come."""

import math
import statistics
import time
from collections.abc import Iterator

from muster._host import progress
from muster._host.console import print_line

# A skip is announced after the first of these times, and its progress is then printed at the second.
_QUIET_S = 2.0
_PRINT_INTERVAL_S = 30.0
_REPORT_INTERVAL_S = 1.0

_NUM_TIMED_CHUNKS = 16
# A shorter stall is not worth a warning.
_MIN_COST_S = 60.0


class SkipCost:
    """Measures how long it would take to read a stream's chunks again."""

    def __init__(self) -> None:
        self._durations: list[float] = []
        self._last_end: float | None = None
        self._seconds_per_chunk = 0.0

    def record(self, began: float, is_read_ahead: bool) -> None:
        """Record the chunk that has been read since ``began``, which other processes may have read ahead."""
        now = time.monotonic()
        # Their work is hidden behind that of the step, whose duration is its upper bound.
        if self._last_end is not None and len(self._durations) < _NUM_TIMED_CHUNKS:
            self._durations.append(now - (self._last_end if is_read_ahead else began))
            if len(self._durations) == _NUM_TIMED_CHUNKS:
                self._seconds_per_chunk = statistics.median(self._durations)
        self._last_end = now

    def describe(self, num_chunks: int) -> str | None:
        """Describe the time for that many chunks, once it is known, and if it is long."""
        seconds = self._seconds_per_chunk * num_chunks
        return _duration(seconds) if seconds >= _MIN_COST_S else None


class _Timers:
    """The times for the next messages. They span consecutive skips, because a rank may have many streams."""

    report = 0.0
    line = 0.0
    last_chunk = -math.inf


def showing_progress(chunks: range, name: str) -> Iterator[int]:
    """Yield the chunks to skip. Meanwhile, tell the user and the job that this process is not hanging."""
    began = time.monotonic()
    if chunks and abs(began - _Timers.last_chunk) > _QUIET_S:
        _Timers.report = began + _REPORT_INTERVAL_S
        _Timers.line = began + _QUIET_S
    for done, chunk in enumerate(chunks):
        now = time.monotonic()
        if now >= _Timers.report:
            _Timers.report = now + _REPORT_INTERVAL_S
            progress.report_skipping(done, len(chunks))
        if done and now >= _Timers.line:
            _Timers.line = now + _PRINT_INTERVAL_S
            left = _duration((now - began) / done * (len(chunks) - done))
            print_line(f"skipping the used data of {name}: {done:,} of {len(chunks):,} steps, about {left} left")
        yield chunk
        _Timers.last_chunk = time.monotonic()


def _duration(seconds: float) -> str:
    if seconds < 100:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"
