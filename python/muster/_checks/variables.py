"""Detects counters and other numbers that a training loop keeps in ordinary variables, which a restart resets."""

import logging
from types import FrameType


class LoopVariables:
    """The numeric variables of the function or script that contains the loop, and their values before the loop."""

    def __init__(self, frame: FrameType) -> None:
        self._frame = frame
        self._initial = {name: value for name, value in frame.f_locals.items() if type(value) in (bool, int, float)}

    def warn_if_changed(self, resumed_step: int) -> None:
        """Warn once about each variable that the loop changes. Every rank warns, since each restarts separately."""
        current = self._frame.f_locals if self._initial else {}
        changed = [name for name, value in self._initial.items() if current.get(name, value) is not value]
        for name in changed:
            logging.getLogger("muster").warning(
                "warning: this process resumed at step %s, but its variable %s started over from %s; if training or a"
                " saved model depends on it, keep it in run.state",
                resumed_step,
                name,
                self._initial.pop(name),
            )
