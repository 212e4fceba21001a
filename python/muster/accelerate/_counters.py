"""Checks the numbers in the script's variables, which may decide when training ends, but are not saved."""

import time
from collections.abc import Collection, Sequence
from contextlib import suppress

from muster._adapter.main_process import is_first
from muster._host.console import print_line
from muster._scan.clocks import clock_of
from muster._warnings import warn
from muster.accelerate._state import Notes
from muster.accelerate._variables import assign, script_literals, script_variables

# The prefix of a limit that is an integer in the script's code. Checkpoints hold these names.
_LITERAL = "the number "


class Counters:
    """The numbers that exist before the epoch loop. Those that change are named, unless they follow the step."""

    def __init__(
        self, saved: Collection[int], stopping: set[str], notes: Notes, first_step: int, is_resumed: bool
    ) -> None:
        """``saved`` has the ``id`` of each object to leave out. ``stopping`` are the variables that decide a break."""
        self._saved = saved
        self._notes = notes
        self._stopping = stopping
        self._first_step = first_step
        self._is_resumed = is_resumed
        self._literals = {f"{_LITERAL}{value}" for value in script_literals()}
        self._initial = self._read()
        # The variables that followed the step in the process that saved the state.
        self._earlier_counters = [name for name in notes.values.get("counters", ()) if name in self._initial]
        # The variables that have not been named, with their values at the last check.
        self._previous = dict(self._initial)
        self._checked_at = time.monotonic()

    def correct(self, checkpoint_step: int) -> None:
        """Move the counters that the script has set from a checkpoint to the step of the job's own state."""
        if checkpoint_step == self._first_step:
            return
        for name, offset in self._notes.values.get("offsets", {}).items():
            if self._initial.get(name) != checkpoint_step + offset:
                continue
            value = self._first_step + offset
            with suppress(AttributeError, TypeError):
                assign(name, value)
            if self._read().get(name) != value:
                raise RuntimeError(
                    f"the variable {name} follows the checkpoint of step {checkpoint_step}, but the job continues after"
                    f" step {self._first_step}; set it from accelerator.completed_steps after load_state"
                )
            print_line(f"changed {name} from the checkpoint's {self._initial[name]} to the job's {value}")
            self._initial[name] = self._previous[name] = value

    def check(self, step: int, may_count_steps: bool) -> None:
        """Warn about the numbers that a restart would reset. Raises an error if a restart has lost the step count.

        Args:
            step: The number of completed steps.
            may_count_steps: Whether the script knows its first step, and can tell the last batch of a step.
        """
        numbers = self._read()
        counters = [
            name for name in self._previous if may_count_steps and self._follows_step(name, numbers.get(name), step)
        ]
        if self._earlier_counters and not counters:
            name = self._earlier_counters[0]
            raise RuntimeError(
                f"the variable {name} is {numbers.get(name)} after step {step}, but equaled the step before this"
                " process started; start a step counter from accelerator.completed_steps, and keep any other number in"
                " an object that you pass to accelerator.register_for_checkpointing"
            )
        self._earlier_counters = []
        self._notes.values["counters"] = counters
        self._notes.values["offsets"] = {name: int(numbers[name]) - step for name in counters}

        names = []
        for name, previous in list(self._previous.items()):
            value = numbers.get(name, previous)
            # NaN is not equal to itself.
            has_changed = repr(value) != repr(self._initial[name])
            if not has_changed or name in counters:
                continue
            if value is previous or clock_of(value, since=self._checked_at):
                self._previous[name] = value
            else:
                del self._previous[name]
                names.append(name)
        self._checked_at = time.monotonic()
        # Ranks restart separately, so all resumed ones warn.
        if names and (self._is_resumed or is_first()):
            warn(self._describe(names), kind="unknowable")

    def limits(self, step: int) -> list[str]:
        """Return the names of the settings that may have made the script leave its loop after ``step``."""
        names = [name for name, value in self._initial.items() if value == step]
        return names or sorted(self._literals & {f"{_LITERAL}{step}"})

    def is_raised(self, limits: Sequence[str]) -> bool:
        """Return whether one of the :meth:`limits` of an earlier launch now allows more steps."""
        if limits[0].startswith(_LITERAL):
            return limits[0] not in self._literals
        return any(self._initial.get(name, 0) > self._first_step for name in limits)

    def _follows_step(self, name: str, value: float | None, step: int) -> bool:
        # A script may number its steps from 1.
        offset = self._initial[name] - self._first_step
        return offset in (0, 1) and value == step + offset

    def _describe(self, names: list[str]) -> str:
        noun = "variable" if len(names) == 1 else "variables"
        event = f"started over at step {self._first_step}" if self._is_resumed else "would start over after a restart"
        values = ", ".join(str(self._initial[name]) for name in names)
        text = f"the {noun} {', '.join(names)} {event}, from {values}"
        if stopping := sorted(self._stopping.intersection(names)):
            text += f", and {stopping[0]} decides when training ends"
        return (
            f"{text}; if training, early stopping or a saved model depends on a variable, keep it in an object that you"
            " pass to accelerator.register_for_checkpointing. To count steps, start from accelerator.completed_steps,"
            " and add 1 only under `if accelerator.sync_gradients`"
        )

    def _read(self) -> dict[str, float]:
        variables = script_variables(self._saved).items()
        return {name: value for name, value in variables if type(value) in (int, float)}
