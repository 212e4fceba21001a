"""Detects which attributes of an object have changed, at a cost that does not depend on the size of their values."""

import operator
import random
import zlib
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from muster._adapter.owners import CONTAINERS, SCALARS, Owner
from muster._serialize import dumps
from muster._state.structure import probe

GENERATORS = (random.Random, torch.Generator, np.random.Generator, np.random.RandomState)

# A sample has this many items of a container, and this many elements of an array.
_NUM_ITEMS = 128
_NUM_ELEMENTS = 1024
# The number of nested values that a sample looks into. Those of a dataset are mostly its rows.
_NUM_NESTED = 48
_NUM_NESTED_OF_DATA = 8

# The largest containers and arrays that a thorough scan reads in full.
_MAX_ITEMS = 1 << 20
_MAX_BYTES = 16 << 20

_SCALAR_TYPES = frozenset(SCALARS)
_SAMPLE_OF_EMPTY = [0]
MISSING: Any = object()


class ValueSampler:
    """Takes samples of values. It does not look into the model or the owners, which are tracked on their own."""

    def __init__(self, model: nn.Module, owners: Iterable[Owner], ignored_types: tuple[type, ...]) -> None:
        self.model_ids = set(map(id, chain(model.modules(), model.parameters(), model.buffers())))
        self._owner_types = {id(owner.value): type(owner.value) for owner in owners}
        self._classes = set(self._owner_types.values())
        self._ignored_types = ignored_types

    def sample(self, value: Any, limit: int = _NUM_NESTED) -> list[Any]:
        """Return scalars that change with most changes inside a value, or none if there is nothing to look into."""
        found: list[Any] = []
        for part, items in self._walk(value, limit):
            if isinstance(part, CONTAINERS):
                found.append(len(part))
            elif isinstance(part, Tensor):
                # A change through `.data` leaves the version as it is.
                is_readable = part.layout is torch.strided and not (part.is_meta or part.is_quantized)
                found += [part.is_inference() or part._version, is_readable and repr(probe(part).tolist())]
            elif type(part) is np.ndarray:
                found.append(part.flat[:: 1 + part.size // _NUM_ELEMENTS].tobytes())
            elif isinstance(part, GENERATORS):
                found.append(dumps(generator_state(part)))
            found += [item if type(item) in _SCALAR_TYPES else id(item) for item in items]
        return found

    def tensors(self, value: Any, limit: int = _NUM_NESTED) -> list[Tensor]:
        """Return a sample of the tensors in a value, except the model's."""
        return [part for part, _ in self._walk(value, limit) if isinstance(part, Tensor)]

    def own_tensors(self, module: nn.Module) -> list[Tensor]:
        """Return the tensors of a module that are not the model's."""
        return [tensor for tensor in chain(module.parameters(), module.buffers()) if id(tensor) not in self.model_ids]

    def _walk(self, value: Any, limit: int) -> Iterator[tuple[Any, list[Any]]]:
        """Yield up to ``limit`` nested values with some of their items, from both ends of each container."""
        pending = [value]
        for part in islice(pending, limit):
            if id(part) in self.model_ids or isinstance(part, self._ignored_types):
                continue
            items = self._items(part)
            yield part, items
            if len(pending) < limit:
                nested = [item for item in items if type(item) not in _SCALAR_TYPES]
                count = limit // 4
                pending += nested if len(nested) <= 2 * count else nested[:count] + nested[-count:]

    def _items(self, value: Any) -> list[Any]:
        if isinstance(value, nn.Module):
            value = self.own_tensors(value)
        elif type(value) in self._classes and id(value) not in self._owner_types:
            value = vars(value)
        if type(value) in (list, tuple):
            return list(value[:: -1 - len(value) // _NUM_ITEMS])
        if isinstance(value, CONTAINERS):
            return list(islice(value.values() if isinstance(value, dict) else value, _NUM_ITEMS))
        return []


class Watcher:
    """The attributes of one owner, as they were at the last scan."""

    def __init__(self, owner: Owner, sampler: ValueSampler) -> None:
        self.owner = owner
        self._sampler = sampler
        self._limit = _NUM_NESTED_OF_DATA if owner.is_data else _NUM_NESTED
        self._values: dict[str, Any] = {}
        self._samples: dict[str, list[Any]] = {}
        self._digests: dict[str, Any] = {}
        self._excluded = set(owner.ignored_keys)
        self._caches = self._cache_shapes()
        self.scan(is_thorough=True)

    def is_cache_length(self, key: str) -> bool:
        """Return whether an attribute is the new length of a non-persistent buffer, which a restart resets."""
        value = self._values.get(key)
        resized = [shape for name, shape in self._cache_shapes().items() if shape != self._caches.get(name)]
        return type(value) is int and any(value in shape for shape in resized)

    def exclude(self, key: str) -> None:
        """Stop watching an attribute."""
        self._excluded.add(key)
        self._samples.pop(key, None)

    def scan(self, is_thorough: bool) -> list[str]:
        """Return the attributes that have changed. A thorough scan also compares all items of lists and arrays."""
        values = vars(self.owner.value)
        previous = self._values
        changed = []
        if len(values) != len(previous) or not all(map(operator.is_, values.values(), previous.values())):
            self._values = dict(values)
            for key in {**previous, **values}:
                if key not in self._excluded and not _is_same(previous.get(key, MISSING), values.get(key, MISSING)):
                    changed.append(key)
                    self._samples[key] = []
        if not self._samples:
            return changed
        for key, before in list(self._samples.items()):
            value = values.get(key)
            if before == _SAMPLE_OF_EMPTY and not value:
                continue
            self._samples[key] = sample = self._sampler.sample(value, self._limit)
            if not sample or (type(value) is tuple and _SCALAR_TYPES.issuperset(map(type, value[:_NUM_ITEMS]))):
                del self._samples[key]
            has_changed = sample != before
            if is_thorough:
                digest = _digest(value)
                has_changed |= key in self._digests and not _is_same_digest(self._digests[key], digest)
                self._digests[key] = digest
            elif has_changed:
                self._digests.pop(key, None)
            if has_changed and key not in changed:
                changed.append(key)
        return changed

    def _cache_shapes(self) -> dict[str, Any]:
        values = vars(self.owner.value)
        keys = values.get("_non_persistent_buffers_set", ())
        return {key: getattr(values["_buffers"].get(key), "shape", ()) for key in keys}


def generator_state(generator: Any) -> Any:
    """Return the state of a random number generator."""
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, random.Random):
        # The method of the subclass `SystemRandom` raises an error.
        return random.Random.getstate(generator)
    return generator.get_state()


def _is_same(old: Any, new: Any) -> bool:
    return old is new or (type(old) is type(new) and type(old) in _SCALAR_TYPES and old == new)


def _digest(value: Any) -> int | list[Any] | None:
    """Return the checksum of an array, or all items of a container that a sample does not cover."""
    if type(value) is np.ndarray and value.nbytes <= _MAX_BYTES:
        return zlib.crc32(value.tobytes())
    if type(value) in (list, dict) and _NUM_ITEMS <= len(value) <= _MAX_ITEMS:
        return list(value.values() if isinstance(value, dict) else value)
    return None


def _is_same_digest(old: Any, new: Any) -> bool:
    if isinstance(old, list) and isinstance(new, list):
        return all(map(operator.is_, old, new))
    return old == new
