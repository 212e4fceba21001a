"""Experiment trackers, which run in whichever process is the main one."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from accelerate.tracking import GeneralTracker

from muster._adapter.main_process import is_first
from muster._loop.step import Step
from muster._serialize import dumps_loadable, loads
from muster.accelerate._run import ScriptRun

_KEY = "trackers"


class Trackers:
    """Starts trackers on first use. Scripts often configure them only on the main process, which tells the others."""

    def __init__(self, start: Callable[..., None]) -> None:
        self._start = start
        self._is_started = False
        self.started: list[GeneralTracker] = []
        self._arguments: tuple[Any, ...] | None = None
        self._unsent = b""

    def configure(self, project: str, config: Any, options: Any) -> None:
        """Record the arguments of ``init_trackers``."""
        self._arguments = (project, config, options)
        self._is_started = False
        # The configuration has been logged by the time that another process takes over.
        self._unsent = dumps_loadable((str(project), None, {}))
        with suppress(Exception):
            self._unsent = dumps_loadable((str(project), None, options))
        self.active(None)

    def active(self, run: ScriptRun | None) -> list[GeneralTracker]:
        """Return the trackers of this process."""
        if not self._is_started and is_first():
            shared = run.notes.values.get(_KEY) if run else None
            if arguments := self._arguments or (shared and loads(shared)):
                self._is_started = True
                self._start(*arguments)
        return self.started

    def contribute(self, step: Step) -> None:
        """Send the arguments with the current batch, until a step has delivered them."""
        if self._unsent:
            step.gather(**{_KEY: [self._unsent]})

    def receive(self, run: ScriptRun) -> None:
        """Save the arguments that a rank has sent in the current step."""
        if run.is_in_update and (sent := run._current_step.gathered.get(_KEY)):
            run.notes.values[_KEY] = sent[0]
            self._unsent = b""
