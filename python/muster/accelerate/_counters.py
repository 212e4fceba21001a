"""Checks the numbers in the script's variables, which decide when training ends, but are not saved."""

import logging
from collections.abc import Collection, Sequence

from muster._adapter.main_process import is_first
from muster._checks.clocks import clock_of
from muster.accelerate._variables import LITERAL, script_variables


class Counters:
    """The numbers that exist before the epoch loop. Step counters are those that grow with the first step."""

    def __init__(self, saved: Collection[int], stopping: set[str], first_step: int, is_resumed: bool) -> None:
        """``saved`` has the ``id`` of each object to leave out. ``stopping`` are the variables that decide a break."""
        self._stopping = stopping
        self._saved = saved
        self._first_step = first_step
        self._is_resumed = is_resumed
        self._initial = self._at_backward = self._read()
        # The difference between each step counter and the number of completed steps.
        self._offsets: dict[str, float] = {}
        self._reported: set[str] = set()

    def on_backward(self, step: int) -> None:
        """Observe the end of the backward pass that completes the gradient of ``step``."""
        if step == self._first_step + 1:
            self._at_backward = self._read()

    def check(self, step: int, num_batches: int, reads_step: bool, is_guarded: bool) -> None:
        """Raise an error if the script counts steps, but would miscount them after a failure.

        Args:
            step: The number of completed steps.
            num_batches: The number of batches that this process has computed in the last one.
            reads_step: Whether the script has read ``completed_steps``.
            is_guarded: Whether it can tell the last batch of a step from the others.
        """
        numbers = self._read()
        # A script that has come this far without `completed_steps` has no counter.
        if step == self._first_step + 1 and (reads_step or not self._is_resumed):
            self._find_counters(numbers, num_batches)
        wrong = [name for name, offset in self._offsets.items() if numbers.get(name, step + offset) != step + offset]
        if self._offsets and len(wrong) == len(self._offsets):
            problem = f"is {numbers[wrong[0]]} after step {step}"
        elif self._offsets and not reads_step:
            problem = "would start over after a restart"
        elif self._offsets and not is_guarded:
            problem = "counts batches, whose number in a step depends on the number of ranks"
        else:
            self._offsets = {name: offset for name, offset in self._offsets.items() if name not in wrong}
            self._check_stopping(numbers, step)
            return
        name = next(iter(self._offsets))
        raise RuntimeError(
            f"the step counter {name} {problem}; set `{name} = accelerator.completed_steps` right before the epoch"
            " loop, and increase it only under `if accelerator.sync_gradients`"
        )

    def warn_about_resets(self) -> None:
        """Warn about each number that the loop has changed. Ranks restart separately, so all resumed ones warn."""
        if not (self._is_resumed or is_first()):
            return
        event = f"started over at step {self._first_step}" if self._is_resumed else "would start over after a restart"
        for name, value in self._read().items():
            initial = self._initial.get(name, value)
            if repr(value) != repr(initial) and name not in self._offsets and name not in self._reported:
                self._reported.add(name)
                logging.getLogger("muster").warning(
                    f"warning: the variable {name} {event}, from {initial}; if training, early stopping or a saved"
                    " model depends on it, keep it in an object that you pass to accelerator.register_for_checkpointing"
                )

    def limits(self, step: int) -> list[str]:
        """Return the names of the settings that may have made the script leave its loop after ``step``."""
        names = [name for name, value in self._initial.items() if value == step]
        return [name for name in names if not name.startswith(LITERAL)] or names

    def is_raised(self, limits: Sequence[str]) -> bool:
        """Return whether one of the :meth:`limits` of an earlier launch now allows more steps."""
        if limits[0].startswith(LITERAL):
            return limits[0] not in self._initial
        return any(self._initial.get(name, 0) > self._first_step for name in limits)

    def _check_stopping(self, numbers: dict[str, float], step: int) -> None:
        for name in sorted(self._stopping & (self._initial.keys() - self._offsets.keys())):
            if numbers.get(name) != step:
                raise RuntimeError(
                    f"the variable {name} decides when training ends, but would start over after a restart; keep it in"
                    " an object that you pass to accelerator.register_for_checkpointing"
                )

    def _find_counters(self, numbers: dict[str, float], num_batches: int) -> None:
        for name, initial in self._initial.items():
            value = numbers.get(name)
            if type(value) is int and (value - 1 == self._at_backward.get(name) or value - initial == num_batches):
                # A script may number its steps from 1.
                self._offsets[name] = 1 if initial == self._first_step + 1 else 0

    def _read(self) -> dict[str, float]:
        variables = script_variables(self._saved).items()
        return {name: value for name, value in variables if type(value) in (int, float) and not clock_of(value)}
