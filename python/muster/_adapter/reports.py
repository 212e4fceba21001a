"""The warnings about attributes that a restarted process cannot restore correctly."""

import datetime
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from torch import Tensor, nn

from muster._adapter.changes import GENERATORS, ValueSampler
from muster._adapter.owners import LOCAL_DECLARATION, Attribute, Owner, members
from muster._adapter.store import Entry, Store
from muster._checks.clocks import clock_of
from muster._host.libraries import is_installed

# Each problem is followed by the remedy for an attribute that training depends on.
DIFFERS = (
    "differs between ranks, so a restarted process may get another rank's value",
    "change it alike on every rank",
)
PER_BATCH = (
    "changes while a rank reads or computes its own batches, so it depends on which batches that rank saw, and is not"
    " saved",
    "change it in a hook that runs on every rank, and draw random numbers from the global generators",
)
UNSERIALIZABLE = (
    "has changed to a value that cannot be saved, so it starts over in a restarted process",
    "use numbers, strings, tensors, lists, dicts, or objects that exist when training begins",
)
GUARD = (
    "was set together with an attribute that is not saved, so both start over in a restarted process",
    "store it as a number instead of a bool",
)
TOO_LARGE = (
    "has changed, but is too large to be saved, so it starts over in a restarted process",
    "pass a larger reserve_bytes to the trainer",
)
UNKNOWN = (
    "was saved with an object that this process does not have, so it starts over",
    "create the same objects in every process",
)
STALE_IN_WORKERS = (
    "has changed during an epoch, which loader workers see only in the next epoch or after a restart",
    "change it between epochs, or use no workers",
)

# The checksums of a rank's attributes, and the warnings that it has not sent yet.
Summary = tuple[dict[Attribute, int], dict[Attribute, str]]


class Reports:
    """Compares the attributes of all ranks, and sends each rank's findings to the one that prints."""

    def __init__(
        self, owners: Mapping[str, Owner], store: Store, sampler: ValueSampler, warn: Callable[[str, str], None]
    ) -> None:
        self._owners = owners
        self._store = store
        self._sampler = sampler
        self._warn = warn
        self.differing: set[Attribute] = set()
        self._findings: dict[Attribute, str] = {}

    def add(self, attribute: Attribute, problem: tuple[str, str]) -> None:
        """Warn about an attribute once, unless it is a library's internal value."""
        name, key = attribute
        if problem is TOO_LARGE or self._is_relevant(attribute):
            self._findings[attribute] = message = (
                f"{name}.{key} {problem[0]}. If training depends on it, {problem[1]}; otherwise declare it local with"
                f' {LOCAL_DECLARATION} = ["{key}"] in {type(self._owners[name].value).__name__}'
            )
            self._warn(f"{name}.{key}", message)

    def summary(self, entries: Mapping[Attribute, Entry]) -> Summary:
        """Return this rank's part of a comparison."""
        digests = {attribute: entry.digest() for attribute, entry in entries.items() if attribute not in self.differing}
        return digests, self._findings

    def compare(self, summaries: list[Summary], entries: Mapping[Attribute, Entry]) -> None:
        """Warn about the findings of all ranks, and about the attributes that differ between them."""
        for _, findings in summaries:
            for attribute, message in findings.items():
                self._findings.pop(attribute, None)
                self._warn(".".join(attribute), message)
        for attribute in sorted({attribute for digests, _ in summaries for attribute in digests}):
            found = {digests.get(attribute) for digests, _ in summaries}
            if len(found) > 1:
                self.differing.add(attribute)
                is_saved = attribute in entries and entries[attribute].kind != "unsaved"
                if is_saved and not self.is_timing(attribute, is_on_all_ranks=None not in found):
                    self.add(attribute, DIFFERS)

    def is_timing(self, attribute: Attribute, is_on_all_ranks: bool = True) -> bool:
        """Return whether an attribute that differs between ranks holds clock readings, or values derived from them."""
        values = self._scalars(self._store.get(attribute))
        if any(clock_of(value) or isinstance(value, datetime.timedelta) for value in values):
            return True
        # A duration or a speed is a float that a timer's owner changes wherever the timer runs.
        owner = self._owners[attribute[0]]
        root = self._owners[owner.root]
        if not any(isinstance(value, float) for value in values):
            return False
        if not is_on_all_ranks and (root.is_data or isinstance(root.value, nn.Module)):
            return False
        siblings = [*owner.attributes().values(), *root.attributes().values()]
        return any(clock_of(value) for sibling in siblings for value in self._scalars(sibling))

    def _scalars(self, value: Any) -> list[Any]:
        return [value, *self._sampler.sample(value)]

    def _is_relevant(self, attribute: Attribute) -> bool:
        owner = self._owners[attribute[0]]
        value = self._store.get(attribute)
        if isinstance(value, Tensor) and value.grad_fn is not None:
            # This is an output or a reparametrized weight, which each forward pass computes again.
            return False
        is_public = owner.name == owner.root and not attribute[1].startswith("_")
        if is_public or not is_installed(type(owner.value).__module__):
            return True
        initial = self._store.initial.get(attribute)
        if isinstance(initial, Tensor):
            return initial.grad_fn is None
        is_setting = type(initial) in (int, float) or isinstance(initial, (np.ndarray, *GENERATORS))
        return is_setting or any(callable(part) for _, part in members("", initial))
