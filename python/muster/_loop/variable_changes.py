"""``VariableChanges``: turns the changes of one phase's variables into entries of the state. See ADR 79."""

import time
from collections.abc import Iterable

from torch import Tensor

from muster._scan.clocks import clock_of
from muster._scan.contents import Weights
from muster._scan.graph import MISSING, SCALARS
from muster._scan.variables import Variable, is_number
from muster._scan.watch import Change, Watch
from muster._state.variables import SOME_OBJECT, UNASSIGNED, Entry, SavedVariables, encode_value, key_of

# The limit for a value that is not a number. Every step copies it.
_MAX_OBJECT_BYTES = 64 << 10

_NONE = encode_value(None)


class VariableChanges:
    """The variables of one phase, with their initial values and their entries, all by name."""

    def __init__(self, variables: Iterable[Variable], phase: int, saved: SavedVariables, weights: Weights) -> None:
        self.phase = phase
        self.variables = {variable.name: variable for variable in variables}
        values = {name: variable.get() for name, variable in self.variables.items()}
        self.initial = {name: encode_initial(value) for name, value in values.items()}
        self.entries: dict[str, Entry] = {}
        self.watch = Watch(self.variables.values(), weights.includes)
        self._saved = saved
        self._weights = weights
        self._parents = {variable.parent for variable in self.variables.values()}
        # The entries that have partners.
        self._companions: set[str] = set()
        # The temporaries that have changed in consecutive steps. Each is saved once it outlasts a step.
        self._postponed: set[str] = set()
        self._ignored: set[Variable] = set()
        self._recorded_at = time.monotonic()

    def record(self, now: int, is_inner: bool) -> list[str]:
        """Update the entries after a part of the loop's body. Returns the changed numbers from before the loop."""
        numbers: list[str] = []
        objects: list[Change] = []
        changes = self.watch.changes()
        for change in changes:
            variable = change.variable
            name = variable.name
            is_new = self.initial[name] == UNASSIGNED and variable.parent is None
            if variable in self._parents and not change.is_in_place:
                self._ignored.update(each for each in self.variables.values() if each.is_inside(variable))
            if is_inner and (variable.model_part is not None or self._is_temporary(change, is_new)):
                self._ignored.add(variable)
            elif not is_number(change.value) or (is_new and isinstance(change.value, Tensor)):
                objects.append(change)
            elif self._record_number(change, now, is_inner) and not is_new:
                numbers.append(name)
        if objects:
            self._record_objects(objects, numbers, now, is_inner)
        if numbers and self._companions:
            for name in self._companions - {change.variable.name for change in objects}:
                self._separate(name, numbers)
        if self._postponed and now % 2:
            for name in [name for name in self._postponed if self.entries[name].time < now - 1]:
                self._postponed.remove(name)
                self.put(name, self._with_value(self.entries[name], self.variables[name].get()))
        if self._ignored:
            self._forget_ignored(now)
        self._recorded_at = time.monotonic()
        return numbers

    def put(self, name: str, entry: Entry) -> None:
        """Replace the entry of a variable."""
        self.entries[name] = entry
        self._saved.put(key_of(self.phase, name), entry)
        if entry.partners:
            self._companions.add(name)
        else:
            self._companions.discard(name)

    def clear(self) -> None:
        """Forget all entries, because the state has been replaced."""
        self.entries = {}
        self._companions = set()
        self._postponed = set()

    def _is_temporary(self, change: Change, is_new: bool) -> bool:
        """Return whether a change in the inner loop concerns neither a running total nor a cache."""
        name = change.variable.name
        if is_number(change.value):
            return is_new or self.initial[name] == _NONE
        return is_new or change.is_in_place

    def _record_number(self, change: Change, now: int, is_inner: bool) -> bool:
        """Return whether the number has a new value that is saved."""
        name = change.variable.name
        initial = self.initial[name]
        previous = self.entries.get(name)
        if clock_of(change.value, since=self._recorded_at):
            if initial == UNASSIGNED:
                self._ignored.add(change.variable)
            elif previous and previous.value:
                self.put(name, Entry(now, initial))
            return False
        value = encode_value(change.value)
        if value == (previous.value if previous else initial):
            return False
        is_per_rank = is_inner or (previous is not None and previous.is_per_rank)
        self._postponed.discard(name)
        self.put(name, Entry(now, initial, value, change.is_in_place, is_per_rank))
        return True

    def _record_objects(self, changes: list[Change], numbers: list[str], now: int, is_inner: bool) -> None:
        entries = {change.variable: self._describe(change, numbers, now, is_inner) for change in changes}
        # A name that was set along with a file or a connection must not tell a restarted process that it has one.
        has_opened = any(entry is None and self.initial[each.name] == _NONE for each, entry in entries.items())
        for variable, entry in entries.items():
            if entry is None or (has_opened and entry.initial == _NONE and not entry.sizes):
                self._ignored.add(variable)
            else:
                self.put(variable.name, entry)

    def _describe(self, change: Change, numbers: list[str], now: int, is_inner: bool) -> Entry | None:
        """Return the entry for a value that is not a number, or None if the variable is not worth watching."""
        name = change.variable.name
        value = change.value
        initial = self.initial[name]
        previous = self.entries.get(name)
        if previous and not (previous.value or previous.is_lost):
            previous = None
        partners = tuple(each for each in numbers if previous is None or each in previous.partners)
        entry = Entry(now, initial, b"", change.is_in_place, is_inner, True, partners, previous is not None)
        if type(value) is bool or value is MISSING:
            # A flag may mark work that each process must repeat.
            is_changed = type(value) is bool and encode_value(value) != initial
            return None if initial == UNASSIGNED else Entry(now, initial, is_per_rank=is_inner, is_lost=is_changed)
        is_frequent = previous is not None and previous.time >= now - 2
        if previous and (change.is_in_place or (is_frequent and initial == UNASSIGNED)):
            entry = entry._replace(is_copy=previous.is_copy, sizes=previous.sizes)
            if not change.is_in_place:
                self._postponed.add(name)
            return entry if partners or entry.is_copy else None
        if is_inner and is_frequent:
            return None
        self._postponed.discard(name)
        entry = self._with_value(entry, value)
        if change.is_in_place or initial == UNASSIGNED:
            return entry if partners or entry.is_copy else None
        return entry if entry.value or entry.sizes else None

    def _with_value(self, entry: Entry, value: object) -> Entry:
        """Add the description of an object to its entry, and the object itself if it can be saved."""
        contents = self._weights.describe(value)
        is_growing = entry.is_in_place and isinstance(value, list)
        entry = entry._replace(is_copy=contents.is_copy and not is_growing, sizes=contents.sizes)
        if entry.is_in_place or entry.is_per_rank or contents.is_linked or contents.num_bytes >= _MAX_OBJECT_BYTES:
            return entry
        try:
            return entry._replace(value=encode_value(value), is_lost=False)
        except Exception:
            # Pickling runs the methods of arbitrary classes.
            return entry

    def _separate(self, name: str, numbers: list[str]) -> None:
        """Record that some numbers have changed without an object."""
        entry = self.entries[name]
        partners = tuple(partner for partner in entry.partners if partner not in numbers)
        if partners != entry.partners:
            self.put(name, entry._replace(partners=partners))

    def _forget_ignored(self, now: int) -> None:
        self.watch.remove(self._ignored)
        for variable in self._ignored:
            name = variable.name
            self._postponed.discard(name)
            if self.variables.pop(name, None) and name in self.entries:
                self.put(name, Entry(now, self.initial[name]))
        self._ignored = set()


def encode_initial(value: object) -> bytes:
    """Return the form in which initial values are compared."""
    if value is MISSING:
        return UNASSIGNED
    is_short = type(value) in SCALARS and not (isinstance(value, str | bytes) and len(value) > 256)
    return encode_value(value) if is_short or is_number(value) else SOME_OBJECT
