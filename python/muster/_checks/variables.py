"""Detects counters and other numbers that a training loop keeps in ordinary variables, which a restart resets."""

import logging
import time
from types import FrameType

from muster._scan.clocks import clock_of


class LoopVariables:
    """The numeric variables of the function or script that contains the loop, and their values before the loop."""

    def __init__(self, frame: FrameType) -> None:
        self._frame = frame
        self._initial = {name: value for name, value in frame.f_locals.items() if type(value) in (bool, int, float)}
        # The variables that have not been named, with their values at the last check.
        self._previous = dict(self._initial)
        self._checked_at = time.monotonic()

    def warn_if_changed(self, resumed_step: int) -> None:
        """Name the variables that the loop changes, except clock readings. Ranks restart separately, so all warn."""
        current = self._frame.f_locals if self._previous else {}
        changed = [name for name, value in self._previous.items() if current.get(name, value) is not value]
        names = []
        for name in changed:
            if clock_of(current[name], since=self._checked_at):
                self._previous[name] = current[name]
            else:
                del self._previous[name]
                names.append(name)
        self._checked_at = time.monotonic()
        if not names:
            return
        first, *others = names
        resets = [f"{first} started over from {self._initial[first]}"]
        resets += [f"{name} from {self._initial[name]}" for name in others]
        logging.getLogger("muster").warning(
            "warning: this process resumed at step %s, but its variable %s; if training or a saved model depends on"
            " %s, keep it in run.state",
            resumed_step,
            ", ".join(resets),
            "one of them" if others else "it",
        )
