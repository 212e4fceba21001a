"""``VariableChanges``: turns the changes of one phase's variables into entries of the state. See ADR 79."""

import io
import operator
import time
from collections import deque
from typing import Any

import numpy as np
from torch import Tensor, nn

from muster._scan.clocks import clock_of
from muster._scan.contents import MAX_BYTES, MAX_ITEMS, Weights, is_number
from muster._scan.generators import GENERATORS, generator_state
from muster._scan.graph import MISSING
from muster._scan.variables import Role, Variable
from muster._scan.watch import Change, Watch
from muster._state.variables import (
    NUM_PARTS,
    SMALL_BYTES,
    SOME_OBJECT,
    UNASSIGNED,
    Entry,
    Kind,
    SavedVariables,
    encode_value,
    is_flat,
    key_of,
)
from muster._tensors.memory import num_bytes

_SCALAR_KINDS: dict[type, Kind] = {int: "integer", float: "real", bool: "label", str: "label", type(None): "label"}
_CONTAINERS = (list, tuple, dict, deque, set)


class VariableChanges:
    """The entries of one phase by name. ``temporaries`` are the variables that an earlier loop has assigned first."""

    def __init__(
        self, watch: Watch, phase: int, saved: SavedVariables, weights: Weights, temporaries: set[str]
    ) -> None:
        self.watch = watch
        self.phase = phase
        self.entries: dict[str, Entry] = {}
        # The script's variables that the inner loop changes, other than those that it assigns first.
        self.inner: dict[str, Variable] = {}
        # With one shard, those have the same values in every process, so their tensors and arrays are saved too. The
        # other ones that are saved are named here.
        self.has_one_shard = False
        self.saved_inner: set[str] = set()
        self._saved = saved
        self.weights = weights
        self._temporaries = temporaries
        self._initial = {name: _encode_initial(variable.get()) for name, variable in watch.variables.items()}
        self._initial_items = {name: _array_items(variable.get()) for name, variable in watch.variables.items()}
        self._parents = {each.parent.name for each in watch.namespaces.values() if each.parent}
        self._recorded_at = time.monotonic()

    def initial(self, name: str) -> bytes:
        """Return the value that a variable had before the loop, in the form in which it is compared."""
        return self._initial.get(name, UNASSIGNED)

    def record(self, now: int, *, is_inner: bool, is_full: bool) -> list[str]:
        """Update the entries after a part of the loop's body, and return the names of the changed ones."""
        names = []
        forgotten = []
        for change in self.watch.changes(is_full):
            variable = change.variable
            if variable.name in self._parents and not change.is_in_place:
                self._parents.remove(variable.name)
                forgotten += self.watch.forget_inside(variable)
            if entry := self._describe(change, now, is_inner):
                self.put(variable.name, entry)
                names.append(variable.name)
            else:
                forgotten.append(variable)
        if forgotten:
            self.watch.forget(forgotten)
            for variable in forgotten:
                self.drop(variable.name)
            names = [name for name in names if name in self.entries]
        if is_full:
            self._recorded_at = time.monotonic()
        return names

    def put(self, name: str, entry: Entry) -> None:
        self.entries[name] = entry
        self._saved.own[key_of(self.phase, name)] = entry.encode()

    def drop(self, name: str) -> None:
        self.entries.pop(name, None)
        self._saved.own.pop(key_of(self.phase, name), None)

    def _describe(self, change: Change, now: int, is_inner: bool) -> Entry | None:
        """Return the new entry of a variable, or None if the variable is not worth watching."""
        variable, value, is_in_place = change
        name = variable.name
        namespace = variable.namespace
        initial = self._initial.get(name, UNASSIGNED)
        previous = self.entries.get(name)
        is_created_by_loop = namespace.results is not None and (initial == UNASSIGNED or name in self._temporaries)
        if is_created_by_loop:
            self._temporaries.add(name)
        # A running total may be assigned for the first time before the inner loop, at the start of an epoch.
        is_of_batch = is_created_by_loop and not (previous and is_number(value))
        if is_inner and namespace.role is Role.SCRIPT and (previous or not is_created_by_loop):
            self.inner[name] = variable

        # Leave out what no later process needs.
        if is_inner and (is_of_batch or namespace.role is not Role.SCRIPT):
            return None
        # A loop may reuse the name of a file that it opens. No later process could use that object.
        if issubclass(type(value), (io.TextIOWrapper, io.BufferedReader, io.BufferedWriter)):
            return None
        if namespace.role is Role.STATE and not is_number(value):
            return None
        if previous is None and not is_created_by_loop and clock_of(value, since=self._recorded_at):
            return None

        # Choose the kind, and encode the value.
        step = now // NUM_PARTS
        steps_since_change = step - previous.time // NUM_PARTS if previous else 0
        is_per_rank = is_inner or (previous is not None and previous.is_per_rank)
        has_initial_object = is_in_place and (previous is None or previous.is_in_place)
        kind: Kind
        if is_created_by_loop and not variable.may_be_result:
            kind = "temporary"
            is_replaced_every_step = previous is not None and steps_since_change <= 1 and not is_in_place
            if is_replaced_every_step and type(value) not in _SCALAR_KINDS and not is_per_rank:
                return None
            _, data = self._encode(value, SMALL_BYTES)
            if not data:
                return None
        elif is_in_place and not is_created_by_loop and issubclass(type(value), GENERATORS):
            # Only its state is saved, so the variable must still hold the generator that the script has created.
            kind = "generator"
            data = encode_value(generator_state(value)) if has_initial_object else b""
        elif is_per_rank and not self._saves_inner(name, value):
            kind = "object"
            data = b""
        elif has_initial_object and (data := self._encode_module(value)):
            kind = "module"
        else:
            kind, data = self._encode(value, MAX_BYTES)
            if kind == "weights" and not variable.may_be_result:
                kind = "object"
        if data and is_in_place and self._has_initial_items(name, value):
            kind = "items"
        if kind == "object" and is_in_place and namespace.role is not Role.UNSAVED:
            kind = "collection"
        if namespace.role is Role.UNSAVED:
            data = b""

        # Add this step to the variable's history.
        history = 0
        streak = 1
        if previous:
            history = previous.history
            streak = previous.streak + steps_since_change if previous.streak and steps_since_change <= 1 else 0
        if previous is None or steps_since_change:
            history = hash((history, step))
        return Entry(
            namespace.prefix, variable.key, kind, initial, data, now, history, streak, has_initial_object, is_per_rank
        )

    def _saves_inner(self, name: str, value: Any) -> bool:
        """Return whether to save the value of a variable that the inner loop changes."""
        if is_number(value) or type(value) in _SCALAR_KINDS:
            return True
        return self.has_one_shard and (type(value) in (Tensor, np.ndarray, tuple) or name in self.saved_inner)

    def _encode_module(self, value: Any) -> bytes:
        """Return the saved form of a small module's tensors, or nothing for any other value."""
        if not issubclass(type(value), nn.Module):
            return b""
        tensors = self.weights.separate_tensors(value)
        if sum(map(num_bytes, tensors.values())) > MAX_BYTES:
            return b""
        _, data = self._encode({key: tensor.detach() for key, tensor in tensors.items()}, MAX_BYTES)
        return data

    def _has_initial_items(self, name: str, container: Any) -> bool:
        """Return whether a container still holds the tensors or arrays that it had before the loop."""
        if not (initial := self._initial_items.get(name)):
            return False
        items = _array_items(container)
        return len(items) == len(initial) and all(map(operator.is_, items, initial))

    def _encode(self, value: Any, max_bytes: int) -> tuple[Kind, bytes]:
        """Return the kind of a value, and its saved form if it has one."""
        kind = _SCALAR_KINDS.get(type(value))
        if kind is None:
            kind, can_save = self._classify(value, max_bytes)
            if not can_save:
                return kind, b""
        try:
            data = encode_value(value)
        except Exception:
            # Pickling runs the methods of arbitrary classes.
            return kind, b""
        return kind, data if len(data) <= max_bytes else b""

    def _classify(self, value: Any, max_bytes: int) -> tuple[Kind, bool]:
        """Return the kind of a value that is not a scalar of Python, and whether to try to save it."""
        if is_number(value):
            is_real = value.is_floating_point() if type(value) is Tensor else isinstance(value, np.floating)
            return "real" if is_real else "integer", True
        if value is MISSING:
            return "object", False
        if type(value) in _CONTAINERS:
            # A list that grows in every step must not take longer and longer.
            if len(value) > MAX_ITEMS and not _may_be_weights(value):
                return "object", False
            if is_flat(value):
                return "object", True
        contents = self.weights.describe(value)
        return "weights" if contents.is_copy else "object", contents.is_plain and contents.num_bytes <= max_bytes


def _array_items(value: Any) -> list[Any]:
    """Return the tensors or arrays of a list or dict that has only those, unless it is too large to be saved."""
    if type(value) not in (list, dict) or len(value) > MAX_ITEMS:
        return []
    items = list(value.values() if type(value) is dict else value)
    if not all(type(item) in (Tensor, np.ndarray) for item in items):
        return []
    # The result would keep a replaced copy of the weights in memory.
    return items if sum(item.numel() if type(item) is Tensor else item.size for item in items) <= MAX_BYTES else []


def _may_be_weights(container: Any) -> bool:
    first = next(iter(container.values() if type(container) is dict else container))
    return issubclass(type(first), (Tensor, np.ndarray)) and first.ndim > 0


def _encode_initial(value: Any) -> bytes:
    if value is MISSING:
        return UNASSIGNED
    if issubclass(type(value), GENERATORS):
        # A generator that has another seed in each process must not get the state of another one.
        return encode_value(generator_state(value))
    is_short = type(value) not in (*_CONTAINERS, str, bytes) or len(value) <= MAX_ITEMS
    return encode_value(value) if is_short and (is_flat(value) or is_number(value)) else SOME_OBJECT
