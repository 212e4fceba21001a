"""``Scanner``: finds the attributes that have changed since its last scan.

A quick scan notices every assignment to an attribute, and samples what is inside the values. A full scan also compares
their digests, so it misses nothing.
"""

import operator
import time
from collections.abc import Callable, Iterable, Iterator
from types import MethodType
from typing import Any

from torch import nn

from muster._scan.clocks import clock_of
from muster._scan.digests import IncomparableError, digest
from muster._scan.exclusions import Scope, cache_keys, instance_dict, local_keys
from muster._scan.graph import CONTAINERS, MISSING, SCALARS, Kind, fields, kind_of
from muster._scan.owners import CONTENTS, Attribute, Owner, find_reachable
from muster._scan.samples import Sampler

# The number of nested values that a sample looks into. Those of a dataset are mostly its rows.
_NUM_NESTED = 48
_NUM_NESTED_OF_DATA = 8
# Quick scans cover the given owners, all modules, and this many others. More join once they are seen to change.
_MAX_QUICK_OWNERS = 256
# The same for data, where it also limits the given owners, such as the parts of a `ConcatDataset`.
_MAX_QUICK_DATA_OWNERS = 64

_SAMPLE_OF_EMPTY = [0]


class _Copy(dict[str, Any]):
    """A copy of an object's attributes. The search for forgotten schedulers would take a plain dict for an object."""


class _Record:
    """The attributes of one owner, as they were at its last scan."""

    def __init__(self, owner: Owner) -> None:
        self.owner = owner
        self.has_fields = kind_of(owner.value) is not Kind.OPAQUE
        # Most owners have only a `__dict__`, which `vars` reads faster.
        is_ordinary = fields(owner.value) is instance_dict(owner.value)
        self.read_fields: Callable[[Any], dict[str, Any]] = vars if is_ordinary else fields
        self.max_nested = _NUM_NESTED_OF_DATA if owner.is_data else _NUM_NESTED
        self.is_quick = False
        self.values: dict[str, Any] = {}
        self.samples: dict[str, list[object]] = {}
        self.digests: dict[str, int] = {}
        self.excluded = cache_keys(owner.value)
        # The attributes of which only assignments are noticed.
        self.local = local_keys(owner.value)
        # The values of `time.monotonic()` before the last scan, and before the one that preceded it.
        self.scanned_at = self.previous_scan_at = 0.0

    def is_watched(self, key: str) -> bool:
        return key not in self.excluded and key not in self.owner.ignored_keys


class Scanner:
    """Watches some owners and all that can be reached from them. ``reads_tensors`` is that of :class:`Sampler`."""

    def __init__(self, known: Iterable[Owner], scope: Scope, reads_tensors: bool = False) -> None:
        known = list(known)
        self.owners = find_reachable(known, scope)
        self._scope = scope
        self._owner_ids = {id(owner.value) for owner in self.owners.values()}
        self._sampler = Sampler(scope, self._owner_ids, reads_tensors)
        self._records = {name: _Record(owner) for name, owner in self.owners.items()}
        self._data = [record for record in self._records.values() if record.owner.is_data]
        self._others = [record for record in self._records.values() if not record.owner.is_data]
        for record in self._data[:_MAX_QUICK_DATA_OWNERS]:
            record.is_quick = True
        for number, record in enumerate(self._others):
            value = record.owner.value
            is_near = number < len(known) + _MAX_QUICK_OWNERS and type(value) is not nn.Parameter
            record.is_quick = is_near or isinstance(value, nn.Module)
        # The attributes that full scans cannot compare, with the reasons.
        self.incomparable: dict[Attribute, str] = {}
        self._compare(self._records.values(), is_full=True)
        self._initial_digests = {name: dict(record.digests) for name, record in self._records.items()}

    def scan(self, is_full: bool) -> list[Attribute]:
        """Return the attributes that have changed."""
        records = self._data + self._others
        if not is_full:
            return self._compare([record for record in records if record.is_quick], is_full=False)
        changed = self._compare(records, is_full=True)
        for name, _ in changed:
            self._records[name].is_quick = True
        return changed

    def scan_data(self, all_owners: bool = False) -> list[Attribute]:
        """Return the attributes of the data that a quick scan finds changed."""
        return self._compare([record for record in self._data if all_owners or record.is_quick], is_full=False)

    def accept(self, attribute: Attribute) -> None:
        """Have the next full scan compare an attribute with its current value.

        After a quick scan has returned an attribute, the next full scan would only record it.
        """
        name, key = attribute
        self._update_digest(self._records[name], key, cache={})

    def exclude(self, attribute: Attribute) -> None:
        """Stop watching an attribute."""
        name, key = attribute
        self._records[name].excluded.add(key)
        self._records[name].samples.pop(key, None)

    def get(self, attribute: Attribute) -> Any:
        """Return the value of an attribute, or ``MISSING``."""
        name, key = attribute
        value = self.owners[name].value
        return value if key == CONTENTS else fields(value).get(key, MISSING)

    def root_of(self, attribute: Attribute) -> object:
        """Return the object through which an attribute was found."""
        return self.owners[self.owners[attribute[0]].root].value

    def is_seeded(self, attribute: Attribute) -> bool:
        """Return whether an attribute is a generator of the data. The run seeds those, even if reading creates them."""
        return self.owners[attribute[0]].is_data and kind_of(self.get(attribute)) is Kind.GENERATOR

    def is_local(self, attribute: Attribute) -> bool:
        """Return whether an attribute is declared local, or one through which its owner was found."""
        name, key = attribute
        owner = self.owners[name]
        return key in local_keys(owner.value) or (owner.parent is not None and self.is_local(owner.parent))

    def is_harmless(self, attribute: Attribute) -> bool:
        """Return whether the last scan has found an attribute set to a clock reading, or to its initial contents."""
        name, key = attribute
        record = self._records[name]
        if clock_of(self.get(attribute), since=record.previous_scan_at):
            return True
        if key not in self._initial_digests[name]:
            return False
        self.accept(attribute)
        return record.digests.get(key) == self._initial_digests[name][key]

    def _compare(self, records: Iterable[_Record], is_full: bool) -> list[Attribute]:
        changed: list[Attribute] = []
        now = time.monotonic()
        # Many owners may hold the same large value.
        cache: dict[int, int] = {}
        for record in records:
            record.previous_scan_at = record.scanned_at
            record.scanned_at = now
            keys = self._find_assignments(record) if record.has_fields else []
            if record.samples:
                keys += self._compare_samples(record)
            if is_full:
                keys += [key for key in (*record.values, CONTENTS) if self._update_digest(record, key, cache)]
            else:
                for key in keys:
                    record.digests.pop(key, None)
            if keys:
                changed += [(record.owner.name, key) for key in dict.fromkeys(keys)]
        return changed

    def _find_assignments(self, record: _Record) -> list[str]:
        values = record.read_fields(record.owner.value)
        previous = record.values
        if len(values) == len(previous) and all(map(operator.is_, values.values(), previous.values())):
            return []
        record.values = _Copy(values)
        changed = []
        for key in {**previous, **values}:
            if record.is_watched(key) and not _is_same(previous.get(key, MISSING), values.get(key, MISSING)):
                changed.append(key)
                if key in record.local or _is_constant(values.get(key)):
                    record.samples.pop(key, None)
                else:
                    record.samples[key] = []
        return changed

    def _compare_samples(self, record: _Record) -> Iterator[str]:
        for key, before in list(record.samples.items()):
            value = record.values[key]
            if before == _SAMPLE_OF_EMPTY and isinstance(value, CONTAINERS) and not value:
                continue
            sample = self._sampler.sample(value, record.max_nested)
            if sample:
                record.samples[key] = sample
            else:
                del record.samples[key]
            if sample != before:
                yield key

    def _update_digest(self, record: _Record, key: str, cache: dict[int, int]) -> bool:
        """Record the digest of an attribute, and return whether it differs from the previous one."""
        owner = record.owner
        before = record.digests.pop(key, None)
        if key == CONTENTS:
            # The attribute that holds a container or a module covers its items or its tensors, but a root has none.
            has_contents = not record.has_fields or owner.name == owner.root
            value = owner.value if has_contents and not self.is_local((owner.name, key)) else None
        else:
            value = record.values.get(key)
        if type(value) in SCALARS or not record.is_watched(key) or key in record.local:
            return False
        if self._scope.excludes(value) or (owner.name, key) in self.incomparable:
            return False
        try:
            if not record.has_fields:
                after = digest(value, self._scope, self._owner_ids, opens_owner=True)
            elif id(value) in cache:
                after = cache[id(value)]
            else:
                after = cache[id(value)] = digest(value, self._scope, self._owner_ids)
        except IncomparableError as error:
            self.incomparable[owner.name, key] = str(error)
            return False
        record.digests[key] = after
        return before is not None and before != after


def _is_constant(value: Any) -> bool:
    if isinstance(value, tuple) and len(value) <= _NUM_NESTED:
        return all(map(_is_constant, value))
    return kind_of(value) is Kind.CONSTANT


def _is_same(old: object, new: object) -> bool:
    if old is new:
        return True
    if type(old) is not type(new):
        return False
    if isinstance(old, tuple) and isinstance(new, tuple):
        return len(old) == len(new) and _is_constant(old) and all(map(_is_same, old, new))
    is_comparable = type(old) is MethodType or _is_constant(old)
    return is_comparable and bool(old == new)
