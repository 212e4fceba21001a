"""``LoopVariables``: keeps the numbers that a loop holds in ordinary variables through restarts. See ADR 79."""

import os
import signal
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from muster._checks.own_data import OwnDataCheck
from muster._checks.variables import ADVICE, describe_conflict, plan_recovery
from muster._checks.warnings import Warnings
from muster._data.generator_search import GeneratorSearch
from muster._data.sources import Source
from muster._loop.first_rank import FirstRank
from muster._loop.forgotten import ForgottenState
from muster._loop.handover import Handover
from muster._loop.variable_changes import VariableChanges
from muster._scan.contents import Weights
from muster._scan.generators import GENERATORS, GLOBAL_GENERATORS, set_generator_state
from muster._scan.script import LOOP_WRAPPERS, script_frames
from muster._scan.variables import MODEL_NAME, Namespace, Role, Variable, find_namespaces
from muster._scan.watch import Watch
from muster._state.state import State
from muster._state.variables import (
    BEFORE_INNER_LOOP,
    INNER_LOOP,
    NUM_PARTS,
    SOME_OBJECT,
    UNASSIGNED,
    Entry,
    SavedVariables,
    decode_value,
    encode_value,
    end_of,
    entries_of_phase,
    key_of,
)
from muster._warnings import require_allowed, warn

_RUN_STATE = "run.state"


class LoopVariables:
    """Saves and restores the variables of the current phase. Each ``step`` is a number of completed steps."""

    def __init__(self, state: State, saved: SavedVariables, warnings: Warnings, first_rank: FirstRank) -> None:
        self._state = state
        self._saved = saved
        self._warnings = warnings
        self._advice = warnings.advice.get("variable", ADVICE)
        self._first_rank = first_rank
        self._weights = Weights(state.modules)
        self._temporaries: set[str] = set()
        self._watch([], phase=0, parts=set())
        # None without other ranks.
        self._handover: Handover | None = None
        # Whether this process has not yet completed a step as the first rank, or in its replica group.
        self._may_take_over = True
        # Whether the code before the inner loop has changed a saved variable, and that loop has not yet ended.
        self._has_early_changes = False
        # The step of a loaded state that had no variables.
        self._unsaved_step = 0
        self._reported: set[str] = set()
        self._conflicts: list[str] = []
        # The variables that the code after the loop may read, and whose last value this process lacks.
        self.lost_results: list[str] = []
        # Whether the caller reports them, because the job has no step left.
        self.is_rerun = False
        # The times of the entries that this process has not restored. Older ones must not take their place.
        self._skipped_times: dict[str, int] = {}

    def enter_phase(self, number: int, source: Source, saved: Iterable[int] = ()) -> None:
        """Find the variables of the calling code. If the state is in or past this phase, restore them.

        ``saved`` has the ``id`` of each further object that is part of the state.
        """
        state = self._state
        parts = [*state.optimizers, *state.others, state.values, state.means, state.evaluation]
        parts += [module for _, module in state.submodules]
        for optimizer in state.optimizers:
            parts += [optimizer.param_groups, *optimizer.param_groups]
        identities = {*map(id, parts), *saved}
        self._weights.on_move()
        frames = script_frames(LOOP_WRAPPERS)
        namespaces = find_namespaces(frames, state.submodules, source.watched_objects(), identities)
        namespaces.append(Namespace(_RUN_STATE, state.values, Role.STATE, owner=state.values))
        self._watch(namespaces, number, identities, source)
        self._may_take_over = True
        self._skipped_times = {}
        self._saved.on_load = self._on_load
        self._restore(entries_of_phase(self._saved.own, number))

    def connect(self, has_other_ranks: bool) -> None:
        """Prepare for the first step, once the state is in its final place."""
        self._weights.on_move()
        self._changes.watch.accept()
        self._handover = Handover() if has_other_ranks else None

    def begin_step(self, step: int) -> None:
        """Get the first rank's variables, if this process has replaced it."""
        if step > self._saved.step:
            self._unsaved_step = step
        self._take_over(now=end_of(step))
        self.refuse_conflicts()

    def refuse_conflicts(self) -> None:
        """Stop if a restart has lost the best weights. An error while loading would lose the job's state."""
        while self._conflicts:
            warn(require_allowed("lost-variable", self._conflicts.pop()), kind="accepted")

    def before_inner_loop(self, step: int) -> None:
        """Record the changes at the top of the loop's body.

        Most steps compare all variables only at their end, so a late first change counts as one of the update.
        """
        changes = self._changes
        now = NUM_PARTS * step + BEFORE_INNER_LOOP
        names = changes.record(now, is_inner=False, is_full=self._state.scans.is_full)
        if self._forgotten:
            self._forgotten.before_inner_loop(names)
        for name in names:
            entry = changes.entries[name]
            if entry.value and entry.kind != "temporary" and entry.prefix != _RUN_STATE:
                self._has_early_changes = True

    def tracing(self, step: int, num_shards: int) -> AbstractContextManager[None]:
        """Return a context for a micro-batch, which finds the variables that influence its gradient."""
        self._changes.has_one_shard = num_shards == 1 and self._forgotten is not None
        return self._forgotten.tracing(step, num_shards) if self._forgotten else nullcontext()

    def announcement(self) -> dict[str, bytes]:
        """Return the entries that the first rank sends with its results, until it has received them back."""
        if not (self._handover and self._first_rank.is_first):
            return {}
        changes = self._changes
        saved = self._saved
        keys = [key_of(changes.phase, name) for name, entry in changes.entries.items() if not entry.is_per_rank]
        return {key: saved.own[key] for key in keys if saved.own[key] != saved.of_first.get(key)}

    def after_inner_loop(self, step: int, announcements: Iterable[Mapping[str, bytes]]) -> list[Variable]:
        """Record the running totals, and receive the first rank's variables.

        Returns the attributes of the models that have other values there.
        """
        now = NUM_PARTS * step + INNER_LOOP
        self._has_early_changes = False
        names = self._changes.record(now, is_inner=True, is_full=self._state.scans.is_full)
        if self._forgotten:
            self._forgotten.after_inner_loop(names)
        differing = []
        for announcement in announcements:
            self._saved.of_first.update(announcement)
            differing += self._differing_attributes(announcement)
        self._take_over(now)
        return [] if self._first_rank.is_first else differing

    def after_evaluation(self, step: int) -> None:
        """Record the changes of an evaluation, whose batches are divided among the ranks too."""
        self._changes.record(end_of(step), is_inner=True, is_full=True)

    def end_step(self, step: int) -> None:
        """Record the changes of an update, for the next ``State.save``. ``step`` counts that update."""
        entries = self._changes.entries
        names = self._changes.record(end_of(step), is_inner=False, is_full=True)
        if self._forgotten:
            self._forgotten.end_step(step, names)
        self._saved.commit(step)
        self._may_take_over = not self._first_rank.in_first_group
        if self._handover and (announcement := self.announcement()):
            self._handover.write(announcement)
        if names and any(entries[name].kind == "weights" and not entries[name].value for name in names):
            for name, numbers in plan_recovery(entries).conflicts.items():
                message = f"{describe_conflict(name, numbers)}, so a process that restarts or joins will stop"
                self._warnings.warn(f"variable {name}", f"{message}; {self._advice}", kind="unknowable")
        if self._unsaved_step:
            # A counter may have started from the step.
            counted = encode_value(self._unsaved_step)
            lost = {name: entry for name, entry in entries.items() if entry.initial != counted}
            self._report_lost(lost, f"the state of step {self._unsaved_step} has no variables")

    def leave_phase(self, step: int) -> None:
        """Prepare the variables for the code after the loop, and release the program's frames."""
        self._take_over(now=end_of(step))
        self._watch([], self._changes.phase, parts=set())

    def saved_attributes(self) -> set[tuple[int, str]]:
        """Return the attributes of the models that are saved, each with the ``id`` of its owner."""
        namespaces = self._changes.watch.namespaces
        entries = [entry for entry in self._changes.entries.values() if entry.prefix.startswith(MODEL_NAME)]
        saved = [entry for entry in entries if entry.value and entry.kind != "label"]
        return {(id(namespaces[entry.prefix].owner), str(entry.key)) for entry in saved}

    def _watch(self, namespaces: list[Namespace], phase: int, parts: set[int], source: Source | None = None) -> None:
        """Watch these namespaces instead of the previous ones. ``parts`` has the ``id`` of each saved object."""

        @cache
        def managed_generators() -> list[object]:
            """Return the generators that the run seeds, or advances by reading the data again."""
            search = GeneratorSearch(source.generator_owners() if source else ())
            return [*GLOBAL_GENERATORS, *search.generators.values()]

        def is_saved(value: Any) -> bool:
            if issubclass(type(value), GENERATORS):
                return any(value is generator for generator in managed_generators())
            return self._weights.includes(value) if issubclass(type(value), Tensor) else id(value) in parts

        watch = Watch(namespaces, is_saved)
        self._changes = VariableChanges(watch, phase, self._saved, self._weights, self._temporaries)
        # The adapter of Accelerate has its own checks.
        is_checked = bool(namespaces) and self._saved is self._state.variables
        self.own_data = OwnDataCheck(namespaces, self._saved, phase, self._warnings) if is_checked else None
        self._forgotten = ForgottenState(self._state, self._changes, self._warnings) if is_checked else None

    def _differing_attributes(self, announcement: Mapping[str, bytes]) -> list[Variable]:
        changes = self._changes
        start = key_of(changes.phase, name=MODEL_NAME)
        of_models = {key: data for key, data in announcement.items() if key.startswith(start)}
        unequal = {key: data for key, data in of_models.items() if data != self._saved.own.get(key)}
        differing = []
        for name, entry in entries_of_phase(unequal, changes.phase).items():
            own = changes.entries[name].value if name in changes.entries else changes.initial(name)
            if entry.value not in (b"", own) and name in changes.watch.variables:
                differing.append(changes.watch.variables[name])
        return differing

    def _take_over(self, now: int) -> None:
        """In a process that has become the first, restore what the previous one alone had changed until ``now``."""
        if not (self._may_take_over and self._first_rank.in_first_group):
            return
        changes = self._changes
        times = self._skipped_times | {name: entry.time for name, entry in changes.entries.items()}
        newer = {}
        for encoded in (self._saved.of_first, self._handover.read() if self._handover else {}):
            for name, entry in entries_of_phase(encoded, changes.phase).items():
                if times.get(name, -1) < entry.time <= now:
                    times[name] = entry.time
                    newer[name] = entry
        self._restore(newer)

    def _on_load(self) -> None:
        if self._has_early_changes:
            # The code before the inner loop has run for another step, and cannot be repeated for the loaded one. Kill
            # this process, so that the rank restarts it.
            os.kill(os.getpid(), signal.SIGKILL)
        changes = self._changes
        loaded = entries_of_phase(self._saved.own, changes.phase)
        # A rollback undoes the first change of some variables.
        for name in plan_recovery(changes.entries).restored:
            entry = changes.entries[name].before_first_change()
            if name not in loaded and entry.value:
                self._assign(entry)
        changes.entries = {name: entry for name, entry in changes.entries.items() if entry == loaded.get(name)}
        self._weights.on_move()
        self._may_take_over = True
        self._skipped_times = {}
        self._restore({name: entry for name, entry in loaded.items() if name not in changes.entries})
        changes.watch.accept()

    def _restore(self, entries: Mapping[str, Entry]) -> None:
        """Assign the saved values that :func:`plan_recovery` allows, and report the others as lost."""
        if not entries:
            return
        changes = self._changes
        known = {name: entry for name, entry in entries.items() if self._applies(name, entry)}
        recovery = plan_recovery(known)
        for name, numbers in recovery.conflicts.items():
            problem = f"{describe_conflict(name, numbers)}, so this process lacks it after its restart"
            self._conflicts.append(f"{problem}; {self._advice}, and start over with --fresh")
            self._reported.add(name)
        for name in entries.keys() - recovery.restored:
            self._skipped_times[name] = entries[name].time
            changes.drop(name)
        for name in recovery.restored:
            self._assign(known[name])
            changes.put(name, known.pop(name))
        changes.watch.accept()
        self._report_lost(known, "this process has restarted")

    def _applies(self, name: str, entry: Entry) -> bool:
        """Return whether this program has the variable, with the initial value that the entry was derived from."""
        namespace = self._changes.watch.namespaces.get(entry.prefix)
        if namespace is None or not namespace.may_have(entry.key):
            return False
        if namespace.role is Role.STATE:
            return True
        initial = self._changes.initial(name)
        # The first rank may have variables that the others lack.
        if initial == entry.initial or UNASSIGNED in (initial, entry.initial) or entry.kind == "temporary":
            return True
        is_comparable = entry.kind in ("integer", "real") and SOME_OBJECT not in (initial, entry.initial)
        if is_comparable and entry.value not in (b"", initial):
            before, now, value = (
                decode_value(data, self._state.device) for data in (entry.initial, initial, entry.value)
            )
            message = f"the initial value of {name} changed from {before} to {now}, so it starts from there"
            advice = f"to continue from the saved {value}, change it back"
            self._warnings.warn(f"variable {name}", f"{message}; {advice}", kind="unknowable")
        return False

    def _report_lost(self, entries: Mapping[str, Entry], cause: str) -> None:
        """Name the script's variables among ``entries``. The scan of the run's objects names their attributes."""
        names = []
        for name, entry in entries.items():
            is_batch = entry.is_per_rank and not entry.value
            is_own = self._changes.watch.namespaces[entry.prefix].role is Role.SCRIPT
            has_changed = entry.kind != "temporary" and (entry.initial == UNASSIGNED or entry.value != entry.initial)
            if is_own and has_changed and not is_batch and name not in self._reported:
                names.append(name)
            if is_own and has_changed and self._may_be_result(entry) and name not in self.lost_results:
                self.lost_results.append(name)
        if names and not self.is_rerun:
            self._reported.update(names)
            advice = f"if training or a saved model depends on that, {self._advice}"
            warn(f"{cause}, so {', '.join(names)} started over; {advice}", kind="unknowable")

    def _may_be_result(self, entry: Entry) -> bool:
        """Return whether the code after the loop reads a variable, or the object through which it was found."""
        variable = Variable(self._changes.watch.namespaces[entry.prefix], entry.key)
        while variable.namespace.parent:
            variable = variable.namespace.parent
        return variable.may_be_result

    def _assign(self, entry: Entry) -> None:
        variable = Variable(self._changes.watch.namespaces[entry.prefix], entry.key)
        if variable.namespace.role is Role.STATE:
            return
        value = decode_value(entry.value, self._state.device)
        target = variable.get()
        if entry.kind == "generator":
            if isinstance(target, GENERATORS):
                set_generator_state(target, value)
            return
        if entry.kind == "module":
            if isinstance(target, nn.Module):
                for name, tensor in self._weights.separate_tensors(target).items():
                    _copy_into(tensor.detach(), value.get(name))
            return
        if entry.kind == "items" and type(target) is type(value) and len(target) == len(value):
            keys = value if isinstance(value, dict) else range(len(value))
            for key in keys:
                if (isinstance(target, list) or key in target) and _copy_into(target[key], value[key]):
                    value[key] = target[key]
        if not (entry.is_in_place and _copy_into(target, value)):
            variable.set(value)


def _copy_into(target: Any, value: Any) -> bool:
    """Give an object the contents of another if that is possible, because other variables may refer to it."""
    if type(target) is not type(value):
        return False
    if isinstance(target, Tensor) and (target.shape, target.dtype) == (value.shape, value.dtype):
        with torch.no_grad():
            target.copy_(value)
    elif isinstance(target, np.ndarray) and (target.shape, target.dtype) == (value.shape, value.dtype):
        target[...] = value
    elif isinstance(target, list | deque):
        target.clear()
        target.extend(value)
    elif isinstance(target, dict | set):
        target.clear()
        target.update(value)
    else:
        return False
    return True
