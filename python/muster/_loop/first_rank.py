"""Side effects that only rank 0 (the "first" rank) performs, such as printing warnings and exporting weights.

If rank 0 fails, another process takes over its role and repeats the side effects that may have been lost.
"""

import os
from collections.abc import Callable

from torch import strided

from muster._checks.warnings import Warnings
from muster._host import startup
from muster._host.rank import FINISH, LOAD_STATE, UPDATE
from muster._internals import pytorch
from muster._loop.barrier import BARRIER
from muster._plan import launch_plan
from muster._probe.profiler import CHECKPOINTS, PROFILER
from muster._state.export import write
from muster._state.state import State
from muster._trackers.job import JOB


class FirstRank:
    """Tracks whether this process is rank 0."""

    def __init__(self, state: State, warnings: Warnings) -> None:
        self._state = state
        self._warnings = warnings
        self._step = 0
        self.is_first = warnings.is_printing = launch_plan().is_first
        self._callbacks: list[Callable[[], None]] = []
        self._has_run_callbacks = False
        # The files that rank 0 exported since the last update, with the parameters' version counters at that time.
        self._exports: dict[str, list[int]] = {}
        # The handshake with the host follows.
        self.on_request(step=0)

    @property
    def in_first_group(self) -> bool:
        """Whether this process takes part in the side effects that need the whole model."""
        return self.is_first

    def add_callback(self, callback: Callable[[], None], *, is_collective: bool) -> None:
        """Register a function of ``Run.on_first``."""
        self._callbacks.append(callback)

    def export(self, path: str | os.PathLike[str]) -> None:
        """Save the weights on rank 0. Other ranks remember the request, in case they take over."""
        if self.in_first_group:
            with PROFILER.within(CHECKPOINTS):
                self._write(path)
        else:
            self._exports[os.path.abspath(path)] = self._versions()

    def on_request(self, step: int) -> None:
        """Release the ranks that wait for this process. Call this before waiting for the host."""
        self._step = step
        BARRIER.on_request(step)

    def on_action(self, action: int, *, is_first: bool) -> None:
        """Take over as rank 0 if the host assigns that role. Call this before executing the host's action."""
        self.is_first = self._warnings.is_printing = is_first
        BARRIER.on_action(action, is_first)
        startup.follow_run(self._step, is_first=is_first)
        JOB.is_first = is_first
        is_active = is_first and action != LOAD_STATE
        if self.in_first_group and action != LOAD_STATE:
            self._repeat_exports()
        elif action in (UPDATE, LOAD_STATE, FINISH):
            self._exports = {}
        if is_active and not self._has_run_callbacks:
            for callback in self._callbacks:
                callback()
        self._has_run_callbacks = is_active

    def _write(self, path: str | os.PathLike[str]) -> None:
        weights = self._state.weights()
        # A sparse buffer is constant, so the program creates it again.
        if sparse := [name for name, value in weights.items() if getattr(value, "layout", strided) != strided]:
            message = f"{path} cannot hold the sparse buffer {', '.join(sparse)}; load it with strict=False"
            self._warnings.warn("sparse export", message, kind="unknowable")
        write(path, {name: value for name, value in weights.items() if name not in sparse})

    def _repeat_exports(self) -> None:
        """Write the files that the previous rank 0 may have lost, unless the weights have changed since."""
        exports = self._exports
        self._exports = {}
        for path, versions in exports.items():
            if versions == self._versions():
                self.export(path)
            else:
                message = f"the first rank failed, and may not have exported {path} in the last step"
                self._warnings.warn(path, message, kind="unknowable")

    def _versions(self) -> list[int]:
        return [pytorch.tensor_version(parameter) for _, parameter in self._state.parameters]
