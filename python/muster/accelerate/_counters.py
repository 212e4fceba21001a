"""Checks the numbers in the script's variables that count steps, or decide when training ends."""

from collections.abc import Collection, Sequence
from contextlib import suppress

from muster._adapter.main_process import is_first
from muster._host.console import print_line
from muster._warnings import warn
from muster.accelerate._state import Notes
from muster.accelerate._variables import assign, script_literals, script_variables

# The prefix of a limit that is an integer in the script's code. Checkpoints hold these names.
_LITERAL = "the number "


class Counters:
    """The numbers that exist before the epoch loop. ``saved`` has the ``id`` of each object to leave out."""

    def __init__(self, saved: Collection[int], notes: Notes, first_step: int) -> None:
        self.saved = saved
        self._notes = notes
        self._first_step = first_step
        self._literals = {f"{_LITERAL}{value}" for value in script_literals()}
        self._initial = self._read()
        # The variables that followed the step in the process that saved the state.
        self._earlier_counters = [name for name in notes.values.get("counters", ()) if name in self._initial]
        self._named: set[str] = set()

    def restart(self) -> None:
        """Take the current values for the initial ones, because they have been restored."""
        self._initial = self._read()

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
            self._initial[name] = value

    def check(self, step: int, may_count_steps: bool) -> None:
        """Record the variables that count steps. Raises an error if a restart has lost the count.

        Args:
            step: The number of completed steps.
            may_count_steps: Whether the script knows its first step, and can tell the last batch of a step.
        """
        numbers = self._read()
        counters = [
            name for name in self._initial if may_count_steps and self._follows_step(name, numbers.get(name), step)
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

    def check_batch_counts(self, num_batches: int) -> None:
        """Warn about the variables that have grown by the number of batches that this process has computed."""
        counts = {name: value - self._initial[name] for name, value in self._read().items() if name in self._initial}
        for name in [name for name, count in counts.items() if count == num_batches and name not in self._named]:
            self._named.add(name)
            if is_first():
                warn(
                    f"the variable {name} counts the batches that this process has computed, which depends on the"
                    " ranks and on failures; to count steps, add 1 only under `if accelerator.sync_gradients`",
                    kind="unknowable",
                )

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

    def _read(self) -> dict[str, float]:
        variables = script_variables(self.saved).items()
        return {name: value for name, value in variables if type(value) in (int, float)}
