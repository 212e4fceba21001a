"""``LoopVariables``: keeps the numbers that a loop holds in ordinary variables through restarts. See ADR 79."""

import os
import signal
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from muster._checks.variables import LostValue, describe_risk, recover, stops_restart
from muster._checks.warnings import Warnings
from muster._loop.first_rank import FirstRank
from muster._loop.handover import Handover
from muster._loop.variable_changes import VariableChanges, encode_initial
from muster._scan.clocks import PROGRAM_START, clock_of
from muster._scan.contents import Weights
from muster._scan.script import LOOP_WRAPPERS, script_frames
from muster._scan.variables import Variable, find_variables, is_number
from muster._serialize import loads
from muster._state.state import State
from muster._state.variables import (
    SOME_OBJECT,
    UNASSIGNED,
    Entry,
    SavedVariables,
    decode_value,
    entries_of_phase,
    key_of,
)
from muster._warnings import warn


class LoopVariables:
    """Saves and restores the variables of the current phase. Each ``step`` is a number of completed steps."""

    def __init__(self, state: State, saved: SavedVariables, warnings: Warnings, first_rank: FirstRank) -> None:
        self._state = state
        self._saved = saved
        self._warnings = warnings
        self._first_rank = first_rank
        self._weights = Weights(state.modules)
        self._changes = VariableChanges([], phase=0, saved=saved, weights=self._weights)
        self._handover: Handover | None = None
        # The keys of the entries that only this process uses.
        self._per_rank: set[str] = set()
        # Whether this process has not yet completed a step as the first rank, or in its replica group.
        self._may_take_over = True
        self._has_changed_numbers_early = False
        # The step of a loaded state that had no variables, and the numbers that were named because of that.
        self._unsaved_step = 0
        self._named: set[str] = set()
        saved.on_load = self._on_load

    def enter_phase(self, number: int, data: Iterable[object]) -> None:
        """Find the variables of the calling code. If the state is in or past this phase, restore them."""
        state = self._state
        groups = [group for optimizer in state.optimizers for group in optimizer.param_groups]
        modules = [module for _, module in state.submodules]
        saved = [*modules, *state.optimizers, *groups, *state.others, state.values, state.means, state.evaluation]
        excluded = set(map(id, (*saved, *data)))
        self._weights.on_move()
        variables = find_variables(script_frames(LOOP_WRAPPERS), state.submodules, excluded)
        self._changes = VariableChanges(variables, number, self._saved, self._weights)
        self._may_take_over = True
        self._restore(entries_of_phase(self._saved.own, number))

    def connect(self, has_other_ranks: bool) -> None:
        """Prepare for the first step, once the state is in its final place."""
        self._weights.on_move()
        self._handover = Handover() if has_other_ranks else None

    def begin_step(self, step: int) -> None:
        """Get the first rank's variables, if this process has replaced it."""
        if step > self._saved.step:
            self._unsaved_step = step
        self._take_over(now=2 * step - 1)

    def before_inner_loop(self, step: int) -> None:
        self._has_changed_numbers_early = self._record(2 * step, is_inner=False)

    def announcement(self) -> dict[str, bytes]:
        """Return the entries that the first rank sends with its results, until it has received them back."""
        if not self._first_rank.is_first:
            return {}
        known = self._saved.of_first
        return {
            key: data for key, data in self._saved.own.items() if data != known.get(key) and key not in self._per_rank
        }

    def after_inner_loop(self, step: int, announcements: Iterable[Mapping[str, bytes]]) -> list[Variable]:
        """Record the running totals, and receive the first rank's variables.

        Returns the attributes of the models that have other values there.
        """
        self._has_changed_numbers_early = False
        self._record(2 * step, is_inner=True)
        differing = []
        for announcement in announcements:
            self._saved.of_first.update(announcement)
            for key, data in announcement.items():
                if data != self._saved.own.get(key) and (attribute := self._differing_attribute(key, data)):
                    differing.append(attribute)
        self._take_over(now=2 * step)
        return [] if self._first_rank.is_first else differing

    def after_evaluation(self, step: int) -> None:
        """Record the changes of an evaluation, whose batches are divided among the ranks too."""
        self._record(2 * step - 1, is_inner=True)

    def end_step(self, step: int) -> None:
        """Record the changes of an update, for the next ``State.save``. ``step`` counts that update."""
        self._record(2 * step - 1, is_inner=False)
        self._saved.commit(step)
        self._may_take_over = not self._first_rank.in_first_group

    def leave_phase(self, step: int) -> None:
        """Prepare the variables for the code after the loop, and release the program's frames."""
        self._take_over(now=2 * step - 1)
        self._changes = VariableChanges([], self._changes.phase, self._saved, self._weights)

    def saved_attributes(self) -> set[tuple[int, str]]:
        """Return the attributes of the models that a restart restores, each with the ``id`` of its owner."""
        changes = self._changes
        variables = [changes.variables.get(name) for name, entry in changes.entries.items() if entry.value]
        return {(id(variable.model_part), variable.key) for variable in variables if variable}

    def _record(self, now: int, is_inner: bool) -> bool:
        """Update the entries, and return whether a number from before the loop has changed."""
        changes = self._changes
        numbers = changes.record(now, is_inner)
        if is_inner:
            self._per_rank.update(key_of(changes.phase, name) for name in numbers)
            return bool(numbers)
        if self._handover and (announcement := self.announcement()):
            self._handover.write(announcement)
        if numbers:
            for name, entry in changes.entries.items():
                if entry.is_repeated and stops_restart(entry):
                    self._warnings.warn(f"variable {name}", describe_risk(name, entry), kind="unknowable")
            if self._unsaved_step:
                self._warn_about_old_state(numbers)
        return bool(numbers)

    def _warn_about_old_state(self, numbers: list[str]) -> None:
        if names := [name for name in numbers if name not in self._named]:
            self._named.update(names)
            warn(
                f"the state of step {self._unsaved_step} does not have the loop's variables, so {', '.join(names)}"
                " started over; if training or a saved model depends on that, start over with --fresh",
                kind="unknowable",
            )

    def _differing_attribute(self, key: str, data: bytes) -> Variable | None:
        changes = self._changes
        name = key.removeprefix(key_of(changes.phase, name=""))
        variable = changes.variables.get(name)
        if variable is None or variable.model_part is None:
            return None
        own = changes.entries[name].value if name in changes.entries else changes.initial[name]
        return None if Entry(*loads(data)).value in (b"", own) else variable

    def _take_over(self, now: int) -> None:
        """In a process that has become the first, restore what the previous one alone had changed until ``now``."""
        if not (self._may_take_over and self._first_rank.in_first_group):
            return
        changes = self._changes
        times = {name: entry.time for name, entry in changes.entries.items()}
        newer = {}
        for serialized in (self._saved.of_first, self._handover.read() if self._handover else {}):
            for name, entry in entries_of_phase(serialized, changes.phase).items():
                if times.get(name, -1) < entry.time <= now:
                    times[name] = entry.time
                    newer[name] = entry
        self._restore(newer)

    def _on_load(self) -> None:
        if self._has_changed_numbers_early:
            # The code before the inner loop has run for another step. The rank restarts the program with the new state.
            os.kill(os.getpid(), signal.SIGKILL)
        changes = self._changes
        entries = entries_of_phase(self._saved.own, changes.phase)
        for name in changes.entries.keys() - entries.keys():
            self._reset(name)
        changes.clear()
        self._weights.on_move()
        self._may_take_over = True
        self._restore(entries)

    def _restore(self, entries: Mapping[str, Entry]) -> None:
        changes = self._changes
        values = {}
        for name, entry in entries.items():
            if name not in changes.variables:
                continue
            if not self._has_same_start(name, entry):
                changes.put(name, Entry(entry.time, changes.initial[name]))
                continue
            changes.put(name, entry)
            if entry.is_per_rank:
                self._per_rank.add(key_of(changes.phase, name))
            if entry.value:
                values[name] = decode_value(entry.value, self._state.device)
                self._assign(name, values[name], entry.is_in_place)
        for name in [name for name in entries if name in changes.variables and changes.entries[name].is_lost]:
            entry = entries[name]
            numbers = {partner: values[partner] for partner in entry.partners if partner in values}
            recovery = recover(name, entry, numbers, is_attribute=changes.variables[name].model_part is not None)
            if recovery.is_guarded:
                self._assign(name, LostValue(name))
                continue
            for each in (name, *recovery.resets):
                self._reset(each)
                changes.put(each, Entry(changes.entries[each].time, changes.initial[each]))

    def _has_same_start(self, name: str, entry: Entry) -> bool:
        """Return whether a variable has the initial value that its entry was derived from. Warn if a number has not."""
        changes = self._changes
        initial = changes.initial[name]
        # The first rank may have variables that the others lack.
        if initial in (entry.initial, UNASSIGNED) or entry.initial == UNASSIGNED:
            return True
        # The code between two phases may compute a value from the weights, which are later ones after a restart.
        if changes.phase and self._saved.is_same_code:
            return True
        if entry.value not in (b"", initial) and SOME_OBJECT not in (initial, entry.initial):
            before, now, value = (
                decode_value(data, self._state.device) for data in (entry.initial, initial, entry.value)
            )
            if is_number(value) and not clock_of(now, since=PROGRAM_START):
                self._warnings.warn(
                    f"variable {name}",
                    f"the initial value of {name} changed from {before} to {now}, so it starts from there, and not"
                    f" from the saved {value}; to continue with the saved value, change it back",
                    kind="unknowable",
                )
        return False

    def _reset(self, name: str) -> None:
        changes = self._changes
        initial = changes.initial[name]
        variable = changes.variables.get(name)
        if variable and initial not in (UNASSIGNED, SOME_OBJECT, encode_initial(variable.get())):
            self._assign(name, decode_value(initial, self._state.device), changes.entries[name].is_in_place)

    def _assign(self, name: str, value: Any, is_in_place: bool = False) -> None:
        variable = self._changes.variables[name]
        current = variable.get()
        is_tensor = isinstance(current, Tensor) and isinstance(value, Tensor)
        if is_in_place and is_tensor and (current.shape, current.dtype) == (value.shape, value.dtype):
            # Other objects may refer to this tensor.
            with torch.no_grad():
                current.copy_(value)
        else:
            variable.set(value)
        self._changes.watch.accept(variable)
