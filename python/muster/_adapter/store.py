"""The saved values of the attributes that have changed since training began."""

import copy
import time
import zlib
from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from muster._adapter.codec import Codec, fill, with_subclass, without_subclass
from muster._adapter.lists import ListPacker, unpack_list
from muster._scan.clocks import CLOCKS, PROGRAM_START, clock_of
from muster._scan.graph import CONTAINERS, MISSING, fields, set_field
from muster._scan.owners import Attribute, Owner

# Containers up to this length are copied, so that a change in place can be undone.
_MAX_COPIED_ITEMS = 64


class Entry(NamedTuple):
    """The saved form of an attribute."""

    # "value", "list", "alias" (of another attribute), "clock", "deleted" or "unsaved".
    kind: str
    data: Any = None
    # Whether the attribute still holds its initial object.
    is_in_place: bool = False

    def digest(self) -> int:
        """Return a checksum for comparisons between ranks."""
        if self.kind == "list":
            return zlib.crc32(b"".join(self.data))
        return zlib.crc32(self.data if self.kind == "value" else repr(self[:2]).encode())


class Store:
    """Converts between attributes and entries, relative to the values at the start of training."""

    def __init__(self, owners: Mapping[str, Owner], codec: Codec) -> None:
        self._owners = owners
        self._codec = codec
        self.initial = {
            (name, key): value for name, owner in owners.items() for key, value in owner.attributes().items()
        }
        self._copies = {
            attribute: copy.copy(value)
            for attribute, value in self.initial.items()
            if type(value) in (list, dict, set) and len(value) <= _MAX_COPIED_ITEMS
        }
        self._holders: dict[int, list[Attribute]] = defaultdict(list)
        for attribute, value in self.initial.items():
            if isinstance(value, (*CONTAINERS, Tensor, np.ndarray)):
                self._holders[id(value)].append(attribute)
        self._packers: dict[Attribute, ListPacker] = defaultdict(ListPacker)
        # The time since which a value must have been on a clock in order to count as its reading.
        self.since = time.monotonic()

    def get(self, attribute: Attribute) -> Any:
        """Return the value of an attribute, or ``MISSING``."""
        return fields(self._owners[attribute[0]].value).get(attribute[1], MISSING)

    def set(self, attribute: Attribute, value: object) -> None:
        """Set an attribute, or delete it if ``value`` is ``MISSING``."""
        set_field(self._owners[attribute[0]].value, attribute[1], value)

    def save(self, attribute: Attribute, limit: int, is_full: bool) -> Entry:
        """Serialize an attribute, or raise an error. With ``is_full``, no earlier result is reused."""
        value = self.get(attribute)
        initial = self.initial.get(attribute, MISSING)
        if value is MISSING:
            return Entry("deleted")
        if clock := clock_of(value, self.since):
            return Entry("clock", clock)
        holders = [holder for holder in self._holders.get(id(value), ()) if self.get(holder) is value]
        if holders and value is not initial:
            return Entry("alias", holders[0])
        encode = partial(self._codec.encode, limit=limit)
        was_empty = initial is MISSING or initial is None or self._copies.get(attribute) == []
        if type(value) is list and was_empty:
            return Entry("list", self._packers[attribute].pack(value, encode, verifies=is_full), value is initial)
        return Entry("value", encode(without_subclass(value, initial)), value is initial)

    def load(self, attribute: Attribute, entry: Entry) -> None:
        """Restore an attribute. A timer that this process has not started yet starts now."""
        initial = self.initial.get(attribute, MISSING)
        decode = self._codec.decode
        if entry.kind in ("value", "list"):
            value = decode(entry.data) if entry.kind == "value" else unpack_list(entry.data, decode)
            if value is not initial:
                value = fill(initial, value) if entry.is_in_place else with_subclass(value, initial)
            self.set(attribute, value)
        elif entry.kind == "alias":
            self.set(attribute, self.initial[entry.data])
        elif entry.kind == "deleted":
            self.set(attribute, MISSING)
        elif entry.kind == "clock" and not clock_of(self.get(attribute), since=PROGRAM_START):
            self.set(attribute, CLOCKS[entry.data]())

    def reset(self, attribute: Attribute) -> None:
        """Give an attribute its initial value, if it had one."""
        if attribute in self._copies:
            fill(self.initial[attribute], self._copies[attribute])
        if attribute in self.initial or hasattr(type(self._owners[attribute[0]].value), attribute[1]):
            self.set(attribute, self.initial.get(attribute, MISSING))
