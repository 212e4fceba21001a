"""The attributes that a loader's own iteration carries from one epoch to the next, such as a counter of epochs.

Small ones are saved with the position in the data. To restore any others, such as a cache or an iterator that spans
epochs, a process iterates over the earlier epochs again.
"""

import copy
import io
import math
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import numpy
from torch import Tensor, nn

from muster._data.loader import sampler_generators
from muster._data.loader_parts import bases_of, index_sampler, layers_of
from muster._data.sampler_replay import copy_attribute, is_unchanged
from muster._data.samples import unwrap_all
from muster._internals import pytorch
from muster._scan.exclusions import LOCAL_DECLARATION, declare_local, instance_dict, is_skipped
from muster._scan.generators import GENERATORS, GLOBAL_GENERATORS, generator_state, set_generator_state
from muster._scan.graph import MISSING
from muster._serialize import dumps, loads

# Cursors hold these three types, so they are plain tuples.
# The number of an object among those of a loader, and the name of its attribute.
Key = tuple[int, str]
# Whether the iteration assigns an attribute rather than changing it in place, and the serialized value. That is empty
# if the attribute does not exist, and None for the value with which the program created the loader.
Record = tuple[bool, bytes | None]
# An epoch, and the attributes with which it began. The iteration has not changed any others.
Origin = tuple[int, dict[Key, Record]]

_CONTAINERS = (list, dict, set, deque)
_ARRAYS = (Tensor, numpy.ndarray)
_MUTABLE = (*_CONTAINERS, *_ARRAYS, *GENERATORS)
_VALUES = (type(None), int, float, str, bytes, tuple, numpy.generic, *_MUTABLE)

# Every step saves the records.
_MAX_BYTES = 16 << 10
_MAX_ITEMS = 2048


class LoaderState:
    """The attributes of a loader's layers, of the objects that those hold, and of its samplers and datasets."""

    def __init__(self, loader: object) -> None:
        layers = layers_of(loader)
        bases = bases_of(loader)
        datasets = [part for base in bases for part in unwrap_all(base.dataset)]
        samplers = [part for base in bases for part in unwrap_all(index_sampler(base))]
        held = [value for layer in layers for value in instance_dict(layer).values() if _is_helper(value)]
        self._parts = list({id(part): part for part in (*layers, *datasets, *samplers, *held)}.values())
        # These sets have the `id` of each member.
        self._layers = set(map(id, layers))
        self._datasets = set(map(id, datasets))
        self._samplers = set(map(id, samplers)) - self._datasets
        self._seeded = {*map(id, GLOBAL_GENERATORS), *(id(each) for each, _ in sampler_generators(samplers))}
        self._initial = self._copies()
        # The values at the start of the current pass.
        self._start = self._initial
        self._origin_epoch = 0
        self._records: dict[Key, Record] = {}

    @property
    def origin(self) -> Origin:
        """The value from which another process can start the current epoch."""
        return self._origin_epoch, dict(self._records)

    def restore(self, origin: Origin) -> None:
        """Give the attributes the values with which the epoch of ``origin`` began."""
        epoch, records = origin
        # The attributes that only later epochs have changed return to their initial values.
        later: dict[Key, Record] = {key: (is_assigned, None) for key, (is_assigned, _) in self._records.items()}
        for key, record in {**later, **records}.items():
            self._load(key, record)
            self._exempt(key)
        self._origin_epoch = epoch
        self._records = dict(records)

    def begin_pass(self, origin: Origin) -> None:
        """Start to look for changes. The attributes must be those that follow from ``origin``."""
        self._origin_epoch, records = origin
        self._records = dict(records)
        self._start = self._copies()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Enclose a part of the iteration, and record the attributes that it assigns."""
        before = self._attributes()
        yield
        after = self._attributes()
        for key in sorted(before.keys() | after.keys()):
            value = after.get(key, MISSING)
            if before.get(key, MISSING) is not value:
                self._record(key, is_assigned=True)
            elif key not in self._records and _is_small(value) and self._has_changed_in_place(key, value):
                self._record(key, is_assigned=False)

    def end_pass(self, epoch: int, has_spent_iterators: bool) -> Origin:
        """Return the origin of the epoch after ``epoch``. It is an earlier one if some attribute cannot be saved."""
        attributes = self._attributes()
        for key, value in attributes.items():
            if key not in self._records and self._has_changed_in_place(key, value):
                self._record(key, is_assigned=False)
        if self.has_iterator() and not has_spent_iterators:
            return self.origin
        records: dict[Key, Record] = {}
        for key, (is_assigned, _) in self._records.items():
            # Any other object, such as a thread or a queue, belongs to a single pass.
            if (value := attributes.get(key, MISSING)) is MISSING or isinstance(value, _VALUES):
                if (data := self._serialize(key, value)) is None:
                    return self.origin
                records[key] = is_assigned, data
        is_small = sum(len(data or b"") for _, data in records.values()) <= _MAX_BYTES
        return (epoch + 1, records) if is_small else self.origin

    def has_iterator(self) -> bool:
        """Return whether a layer holds an iterator, whose position may outlast an epoch."""
        values = [value for key, value in self._attributes().items() if self._owner_id(key) in self._layers]
        values += [item for value in values if type(value) in (list, tuple) and _is_small(value) for item in value]
        values += [item for value in values if type(value) is dict and _is_small(value) for item in value.values()]
        iterators = [value for value in values if isinstance(value, Iterator) and not isinstance(value, io.IOBase)]
        return any(id(iterator) not in self._layers for iterator in iterators)

    def has_new_values(self) -> bool:
        """Return whether a number, a container or the like differs from the start of the pass, outside the samplers."""
        return any(
            isinstance(value, _VALUES) and not is_unchanged(self._start.get(key, MISSING), value)
            for key, value in self._attributes().items()
            if self._owner_id(key) not in self._samplers
        )

    def _owner_id(self, key: Key) -> int:
        number, _ = key
        return id(self._parts[number])

    def _attributes(self) -> dict[Key, Any]:
        found = {}
        for number, part in enumerate(self._parts):
            local = getattr(type(part), LOCAL_DECLARATION, ())
            ignored = {LOCAL_DECLARATION, *([local] if isinstance(local, str) else local), *pytorch.LOADER_CACHES}
            for name, value in list(instance_dict(part).items()):
                if name not in ignored and self._is_state(part, value):
                    found[number, name] = value
        return found

    def _is_state(self, part: object, value: object) -> bool:
        if id(value) in self._seeded:
            return False
        # A dataset keeps caches and open files, and its generators are seeded for each epoch too.
        is_data = isinstance(value, _VALUES) and not isinstance(value, (dict, *GENERATORS))
        return is_data or id(part) not in self._datasets

    def _copies(self) -> dict[Key, Any]:
        return {key: self._copy(key, value) for key, value in self._attributes().items()}

    def _copy(self, key: Key, value: Any) -> Any:
        """Copy a value that the iteration might change in place, unless it may be as large as the data."""
        part = self._owner_id(key)
        if part in self._samplers or isinstance(value, GENERATORS):
            return copy_attribute(value)
        # The program may change the containers of the other objects at any time.
        if part not in self._layers and part not in self._datasets:
            return value
        if type(value) in _CONTAINERS:
            return copy.copy(value)
        return copy_attribute(value) if isinstance(value, _ARRAYS) and value.ndim == 1 else value

    def _has_changed_in_place(self, key: Key, value: object) -> bool:
        return isinstance(value, _MUTABLE) and not is_unchanged(self._start.get(key, value), value)

    def _record(self, key: Key, is_assigned: bool) -> None:
        if key in self._records:
            _, data = self._records[key]
            self._records[key] = is_assigned, data
            return
        self._records[key] = is_assigned, self._serialize(key, self._start.get(key, MISSING))
        self._exempt(key)

    def _exempt(self, key: Key) -> None:
        """Keep the checks for unsaved attributes from naming one that this class restores."""
        number, name = key
        with suppress(AttributeError):
            declare_local(self._parts[number], name, LOCAL_DECLARATION)

    def _serialize(self, key: Key, value: Any) -> bytes | None:
        if value is MISSING:
            return b""
        if not isinstance(value, _VALUES) or not _is_small(value):
            return None
        if isinstance(value, GENERATORS) != isinstance(self._initial.get(key), GENERATORS):
            return None
        try:
            data = dumps(generator_state(value) if isinstance(value, GENERATORS) else value)
            loads(data)
        except Exception:
            return None
        return data if len(data) <= _MAX_BYTES else None

    def _load(self, key: Key, record: Record) -> None:
        is_assigned, data = record
        number, name = key
        attributes: dict[str, Any] = instance_dict(self._parts[number])
        value = self._copy(key, self._initial.get(key, MISSING))
        if data is not None and isinstance(value, GENERATORS):
            set_generator_state(value, loads(data))
        elif data is not None:
            value = _placed_like(loads(data), value) if data else MISSING
        if value is MISSING:
            attributes.pop(name, None)
        elif is_assigned or type(attributes.get(name)) is not type(value):
            attributes[name] = value
        elif attributes[name] is not value:
            _overwrite(attributes[name], value)


def _is_helper(value: object) -> bool:
    """Return whether an attribute of a layer is an object with attributes of its own, such as an augmentation."""
    kind = type(value)
    is_other = issubclass(kind, (nn.Module, Iterator, *_VALUES)) or is_skipped(kind)
    return bool(instance_dict(value)) and not is_other


def _is_small(value: Any) -> bool:
    if isinstance(value, _ARRAYS):
        return math.prod(value.shape) <= _MAX_ITEMS
    return not isinstance(value, (tuple, *_CONTAINERS)) or len(value) <= _MAX_ITEMS


def _placed_like(value: Any, initial: object) -> Any:
    return value.to(initial.device) if isinstance(value, Tensor) and isinstance(initial, Tensor) else value


def _overwrite(target: Any, value: Any) -> None:
    """Change an object in place, because several attributes may refer to it."""
    if isinstance(target, GENERATORS):
        set_generator_state(target, generator_state(value))
    elif isinstance(target, _ARRAYS):
        target[...] = value
    elif isinstance(target, dict | set):
        target.clear()
        target.update(value)
    else:
        target.clear()
        target.extend(value)
