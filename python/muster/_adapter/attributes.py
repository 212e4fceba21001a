"""Saves every attribute that a trainer's hooks change on its model, callbacks, datasets and collators.

The time of a change decides how it is treated. Hooks run on every rank, so their changes are saved. Each rank reads and
computes other batches, so the changes of that code are reported instead.

A value is saved before the ranks can compare it, which they do in the next step. It is therefore stored in the state's
appendix, where a duration or a note of rank 0 does no harm.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.utils.data import IterableDataset

from muster._adapter import reports
from muster._adapter.changes import GENERATORS, ValueSampler, Watcher
from muster._adapter.codec import Codec, TooLargeError
from muster._adapter.owners import SCALARS, Attribute, Roots, find_owners, local_keys
from muster._adapter.store import Entry, Store
from muster._loop.step import Step
from muster._serialize import dumps, loads
from muster._state.appendix import RECORD_OVERHEAD_BYTES, Appendix
from muster._state.moving_average import space_for_averages

# The space that is left for the integer buffers, which the state adds later.
_MARGIN_BYTES = 64 << 10
# A value of this size is not saved a second time if a `state_dict` has it.
_LARGE_BYTES = 64 << 10
# Further objects of the data, such as the parts of a `ConcatDataset`, are scanned only between epochs.
_MAX_FREQUENT_DATA_OWNERS = 64

_UNSAVED = Entry("unsaved")


class AttributeTracker:
    """The attributes that have changed since this object was created, which is after the hooks that begin training.

    The adapter's part of the run has this object's ``appendix``, and calls :meth:`load` from ``load_state_dict``. In
    each step, the adapter calls :meth:`begin_step`, and iterates over :meth:`micro_batches` instead of the step.

    Args:
        warn: Prints a message once for its topic.
        reserve_bytes: The space for the attributes, in addition to what the run's other objects leave free.
        notes: Returns the adapter's own values that may differ between ranks. :meth:`load` returns them.
        exported: Returns the states that the adapter saves for the callbacks.
    """

    def __init__(
        self,
        roots: Roots,
        warn: Callable[[str, str], None],
        reserve_bytes: int,
        notes: Callable[[], dict[str, Any]] = dict,
        exported: Callable[[], list[Any]] = list,
    ) -> None:
        self.owners = owners = find_owners(roots)
        reserve_bytes += space_for_averages(owner.value for owner in owners.values())
        self.appendix = Appendix(self._collect, reserve_bytes + _MARGIN_BYTES)
        # The attributes for which a lack of space is an error.
        self.required: set[Attribute] = set()
        self._notes = notes
        self._exported = exported
        self._has_workers = roots.has_workers
        self._sampler = ValueSampler(roots.model, owners.values(), roots.ignored_types)
        self._store = Store(owners, Codec(roots.model, owners, self._sampler))
        self._reports = reports.Reports(owners, self._store, self._sampler, warn)
        self._watchers = {name: Watcher(owner, self._sampler) for name, owner in owners.items()}
        self._data = [watcher for watcher in self._watchers.values() if watcher.owner.is_data]
        self._others = [watcher for watcher in self._watchers.values() if not watcher.owner.is_data]
        self._entries: dict[Attribute, Entry] = {}
        # The attributes that hooks have changed since the last save. The dict serves as an ordered set.
        self._changed: dict[Attribute, None] = {}
        self._changed_data: set[Attribute] = set()
        self._is_between_epochs = True
        self._has_stepped = False
        self._free_bytes = 0

    def begin_step(self) -> None:
        """Disregard what the run did to the data between steps, such as ``set_epoch``, which a restart repeats."""
        self._scan(only_data=True)

    def micro_batches(self, step: Step) -> Iterator[Any]:
        """Run the inner loop of a step, and compare the attributes of all ranks."""
        self._after_hooks()
        if self._has_workers and not step.begins_epoch:
            for attribute in sorted(self._changed_data):
                self._reports.add(attribute, reports.STALE_IN_WORKERS)
        self._changed_data.clear()
        for number, batch in enumerate(step):
            if number == 0:
                step.gather(attributes=[dumps(self._reports.summary(self._entries))])
            yield batch
        self._is_between_epochs = step.ends_epoch
        self._has_stepped = True
        self.after_batches()
        self._reports.compare([loads(data) for data in step.gathered.get("attributes", ())], self._entries)

    def after_batches(self, only_data: bool = False) -> None:
        """Stop saving the attributes that this rank's batches have changed. Call this after an evaluation."""
        for attribute in self._scan(only_data, is_after_batches=True):
            owner = self.owners[attribute[0]]
            # Every rank reads the whole stream, and a restarted one reads it again.
            if isinstance(self.owners[owner.root].value, IterableDataset) or attribute in self.required:
                continue
            # The run seeds the generators of the data, even those that reading creates.
            is_seeded = owner.is_data and isinstance(self._store.get(attribute), GENERATORS)
            if not is_seeded and not self._is_local(attribute) and not self._reports.is_timing(attribute):
                self._reports.add(attribute, reports.PER_BATCH)
            self._exclude(attribute)

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Enclose code that reads data between hooks."""
        self._after_hooks(only_data=True)
        yield
        self.after_batches(only_data=True)

    @contextmanager
    def repeating_hooks(self) -> Iterator[None]:
        """Enclose hooks that only this process repeats. They may open files, but saved attributes keep their values."""
        records = self.records()
        changed = [self.owners[name] for name, _ in self._entries]
        holders = {
            attribute: value
            for attribute, value in self._store.initial.items()
            if any(value is owner.value for owner in changed) and self._store.get(attribute) is value
        }
        yield
        for attribute, value in holders.items():
            self._store.set(attribute, value)
        self._restore(records)

    def incomplete_roots(self) -> list[Any]:
        """Return the roots that lack an attribute which a hook had set in an earlier process, but was not saved."""
        unsaved = [attribute for attribute, entry in self._entries.items() if entry.kind == "unsaved"]
        lacking = [name for name, key in unsaved if vars(self.owners[name].value).get(key) is None]
        return [self.owners[self.owners[name].root].value for name in lacking]

    def records(self) -> list[bytes]:
        """Return the current attributes in the form that :meth:`load` accepts, for a framework's checkpoint."""
        return self._collect(self._free_bytes)

    def load(self, records: list[bytes]) -> dict[str, Any]:
        """Restore the attributes, and return the adapter's notes. Call this after loading the callbacks' states."""
        self._has_stepped = bool(records)
        return self._restore(records)

    def adopt(self, attributes: Iterable[Attribute]) -> None:
        """Save attributes that the adapter has restored from the state of an earlier release."""
        self._scan()
        self._changed.update(dict.fromkeys(attributes))
        self._has_stepped = True

    def _restore(self, records: list[bytes]) -> dict[str, Any]:
        saved = dict(map(loads, records))
        notes = saved.pop(None, {})
        for attribute in {*self._entries, *self._changed} - saved.keys() - self._reports.differing:
            if not self._reports.is_timing(attribute, is_on_all_ranks=False):
                self._store.reset(attribute)
        self._entries = {}
        self._changed = {}
        for attribute, (fields, differs) in saved.items():
            # A resumed program may have dropped a callback, or declared an attribute local.
            if attribute[0] not in self.owners:
                continue
            self._entries[attribute] = _UNSAVED if self._is_local(attribute) else Entry(*fields)
            if differs:
                self._reports.differing.add(attribute)
            try:
                self._store.load(attribute, self._entries[attribute])
            except KeyError:
                self._entries[attribute] = _UNSAVED
                self._reports.add(attribute, reports.UNKNOWN)
        was_between_epochs = self._is_between_epochs
        self._is_between_epochs = True
        self._scan()
        self._is_between_epochs = was_between_epochs
        return notes

    def _scan(self, only_data: bool = False, is_after_batches: bool = False) -> list[Attribute]:
        """Return the attributes that have changed since the last scan."""
        is_thorough = self._is_between_epochs
        data = self._data if is_thorough else self._data[:_MAX_FREQUENT_DATA_OWNERS]
        changed = [(watcher.owner.name, key) for watcher in data for key in watcher.scan(is_thorough)]
        if not only_data:
            # Outside the data, a change that the samples have missed during the epoch is left to count as a hook's.
            is_thorough &= not is_after_batches
            changed += [(watcher.owner.name, key) for watcher in self._others for key in watcher.scan(is_thorough)]
        return changed

    def _after_hooks(self, only_data: bool = False) -> None:
        for attribute in self._scan(only_data):
            self._changed[attribute] = None
            if self.owners[attribute[0]].is_data and not self._is_local(attribute):
                self._changed_data.add(attribute)
                # Reading may change the value again.
                self._update(attribute)
                self._changed.pop(attribute, None)

    def _collect(self, free_bytes: int) -> list[bytes]:
        self._free_bytes = free_bytes
        if not self._has_stepped:
            return []
        self._after_hooks()
        self._update_entries()
        differing = self._reports.differing
        records = {key: dumps((key, (tuple(entry), key in differing))) for key, entry in self._entries.items()}
        notes = dumps((None, self._notes()))
        free_bytes -= _MARGIN_BYTES + len(notes) + RECORD_OVERHEAD_BYTES * (1 + len(records))
        while records and sum(map(len, records.values())) > free_bytes:
            largest = max(records, key=lambda attribute: len(records[attribute]))
            self._drop_large(largest)
            del records[largest]
        last = [records.pop(attribute) for attribute in sorted(differing & records.keys())]
        return [*records.values(), notes, *last]

    def _update_entries(self) -> None:
        # A sample can miss a change in place, so values other than the data's are serialized in every step.
        mutable = [
            attribute
            for attribute, entry in self._entries.items()
            if entry.kind in ("value", "list", "alias") and not self.owners[attribute[0]].is_data
            if type(self._store.get(attribute)) not in SCALARS
        ]
        new = [attribute for attribute in self._changed if self._entries.get(attribute, _UNSAVED) == _UNSAVED]
        for attribute in dict.fromkeys([*mutable, *self._changed]):
            self._update(attribute)
        # A flag that was set along with a file or a connection must not tell a restarted process that it has one.
        incomplete = {name for name, key in new if self._entries.get((name, key)) is _UNSAVED}
        for attribute in new:
            if attribute[0] in incomplete and type(self._store.get(attribute)) is bool:
                self._entries[attribute] = _UNSAVED
                if not self._is_local(attribute):
                    self._reports.add(attribute, reports.GUARD)
        self._changed = {}
        self._store.since = time.monotonic()

    def _update(self, attribute: Attribute) -> None:
        if self._is_local(attribute):
            self._entries[attribute] = _UNSAVED
        elif attribute not in self._entries and self._is_exported(self._store.get(attribute)):
            self._exclude(attribute)
        elif self._watchers[attribute[0]].is_cache_length(attribute[1]):
            self._entries[attribute] = _UNSAVED
        else:
            try:
                self._entries[attribute] = self._store.save(attribute, self._free_bytes)
            except TooLargeError:
                self._drop_large(attribute)
            except Exception:
                # Pickling runs the methods of arbitrary classes.
                self._entries[attribute] = _UNSAVED
                self._reports.add(attribute, reports.UNSERIALIZABLE)

    def _drop_large(self, attribute: Attribute) -> None:
        if attribute in self.required:
            raise RuntimeError(
                f"{'.'.join(attribute)} has outgrown the {self._free_bytes} bytes that are left for attributes; pass a"
                " larger reserve_bytes, or keep less"
            )
        self._reports.add(attribute, reports.TOO_LARGE)
        self._exclude(attribute)

    def _exclude(self, attribute: Attribute) -> None:
        self._watchers[attribute[0]].exclude(attribute[1])
        # Another rank may still save it.
        self._reports.differing.add(attribute)
        if attribute in self._entries or attribute in self._changed:
            self._entries[attribute] = _UNSAVED
            self._changed.pop(attribute, None)

    def _is_local(self, attribute: Attribute) -> bool:
        return attribute[1] in local_keys(self.owners[attribute[0]].value)

    def _is_exported(self, value: Any) -> bool:
        tensors = self._sampler.tensors(value)
        if sum(tensor.numel() * tensor.element_size() for tensor in tensors) < _LARGE_BYTES:
            return False
        return {tensor.data_ptr() for tensor in tensors} <= set(_addresses(self._exported()))


def _addresses(state: Any) -> Iterator[int]:
    """Yield the address of each tensor in nested containers."""
    if isinstance(state, Tensor):
        yield state.data_ptr()
    elif isinstance(state, dict | list | tuple):
        items = state.values() if isinstance(state, dict) else state
        for item in items:
            yield from _addresses(item)
