"""Detects counters and other numbers that a training loop keeps in ordinary variables, which a restart resets."""

import logging
import time
from types import FrameType
from typing import Any

from muster._checks.clocks import CLOCKS, clock_of, may_be_duration


class LoopVariables:
    """The numeric variables of the function or script that contains the loop, and their values before the loop."""

    def __init__(self, frame: FrameType) -> None:
        self._frame = frame
        numbers = {name: value for name, value in frame.f_locals.items() if type(value) in (bool, int, float)}
        self._initial = {name: value for name, value in numbers.items() if not clock_of(value)}
        now = time.monotonic()
        ages = [
            CLOCKS[clock]() - value for value in numbers.values() if type(value) is float and (clock := clock_of(value))
        ]
        # A duration may count from a timer that started before the loop.
        self._start = now - max(ages, default=0.0)
        self._previous = dict(self._initial)

    def warn_if_changed(self, resumed_step: int) -> None:
        """Warn once about each variable that the loop changes, except timers. Ranks restart separately, so all warn."""
        current = self._frame.f_locals if self._previous else {}
        changed = [name for name, value in self._previous.items() if current.get(name, value) is not value]
        for name in changed:
            previous = self._previous.pop(name)
            value = current[name]
            if clock_of(value, since=self._start):
                continue
            if self._may_be_timing(previous, value) and any(map(clock_of, current.values())):
                # Other numbers can look like durations by chance, so keep watching.
                self._previous[name] = value
                continue
            logging.getLogger("muster").warning(
                "warning: this process resumed at step %s, but its variable %s started over from %s; if training or a"
                " saved model depends on it, keep it in run.state",
                resumed_step,
                name,
                self._initial[name],
            )

    def _may_be_timing(self, previous: float, value: Any) -> bool:
        """Return whether a variable was set to a duration, increased by one, or reset after that."""
        if type(value) is not float:
            return False
        limit_s = time.monotonic() - self._start
        if value == 0:
            return may_be_duration(previous, limit_s)
        return may_be_duration(value, limit_s) or may_be_duration(value - previous, limit_s)
