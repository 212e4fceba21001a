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

from torch import Tensor, nn
from torch.utils.data import IterableDataset

from muster._adapter import reports
from muster._adapter.codec import Codec, TooLargeError
from muster._adapter.owners import Roots, create_scanner
from muster._adapter.store import Entry, Store
from muster._data.samples import unwrap_all
from muster._internals import pytorch
from muster._loop.step import Step
from muster._scan.clocks import PROGRAM_START, clock_of
from muster._scan.digests import unsaved_tensors
from muster._scan.exclusions import Scope
from muster._scan.findings import Findings, Problem
from muster._scan.graph import MISSING, SCALARS, Kind, Named, children, kind_of, walk
from muster._scan.owners import CONTENTS, Attribute
from muster._scan.schedule import ScanSchedule
from muster._serialize import dumps, loads
from muster._state.appendix import RECORD_OVERHEAD_BYTES, Appendix
from muster._state.moving_average import space_for_averages

# The space that is left for the integer buffers, which the state adds later.
_MARGIN_BYTES = 64 << 10
# A value of this size is not saved a second time if a `state_dict` has it.
_LARGE_BYTES = 64 << 10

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
        self._scanner, owners = create_scanner(roots)
        # The owners whose attributes can be saved. Those of the scanner's other owners are only reported.
        self.owners = owners
        reserve_bytes += space_for_averages(owner.value for owner in owners.values())
        self.appendix = Appendix(self._collect, reserve_bytes + _MARGIN_BYTES, has_attributes=True)
        # The attributes for which a lack of space is an error.
        self.required: set[Attribute] = set()
        # An adapter may also set this later, before it creates its run.
        self.notes = notes
        self._exported = exported
        self._has_workers = roots.has_workers
        streams = [part for part in roots.data if isinstance(part, IterableDataset)]
        self._stream_ids = {id(part) for stream in streams for part in unwrap_all(stream)}
        self._lazy_ids = set(map(id, roots.lazy_settings))
        self._model_scope = Scope.of_parts([roots.model])
        self._store = Store(owners, Codec(roots.model, owners))
        self._findings = Findings(self._scanner, warn)
        self._ranks = reports.RankComparison(self._findings)
        # The run's own schedule replaces this one in the first step.
        self._scans = ScanSchedule()
        self._initial_caches = {name: _cache_shapes(owner.value) for name, owner in owners.items()}
        self._entries: dict[Attribute, Entry] = {}
        # The attributes that hooks have changed since the last save. The dict serves as an ordered set.
        self._changed: dict[Attribute, None] = {}
        self._changed_data: set[Attribute] = set()
        self._is_between_epochs = True
        self._has_stepped = False
        self._free_bytes = 0

    def begin_step(self) -> None:
        """Disregard what the run did to the data between steps, such as ``set_epoch``, which a restart repeats."""
        for attribute in self._scanner.scan_data(all_owners=self._is_between_epochs):
            self._scanner.accept(attribute)

    def micro_batches(self, step: Step) -> Iterator[Any]:
        """Run the inner loop of a step, and compare the attributes of all ranks."""
        self._scans = step._context.state.scans
        # A full scan can blame the batches for a change only if the scan before them was full too.
        is_full = self._scans.is_full
        self._record_hook_changes(self._scanner.scan(is_full or self._is_between_epochs))
        if self._has_workers and not step.begins_epoch:
            for attribute in sorted(self._changed_data):
                self._findings.add(attribute, reports.STALE_IN_WORKERS)
        self._changed_data.clear()

        for number, batch in enumerate(step):
            if number == 0:
                step.gather(attributes=[dumps(self._ranks.summary(self._entries))])
            yield batch

        self._is_between_epochs = step.ends_epoch
        self._has_stepped = True
        self._report_batch_changes(self._scanner.scan(is_full))
        self._ranks.compare([loads(data) for data in step.gathered.get("attributes", ())], self._entries)

    def after_batches(self) -> None:
        """Stop saving the attributes that this rank's batches have changed. Call this after an evaluation."""
        self._report_batch_changes(self._scanner.scan(is_full=False))

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Enclose code that reads data between hooks."""
        self._record_hook_changes(self._scanner.scan_data())
        yield
        self._report_batch_changes(self._scanner.scan_data())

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
        return [self._scanner.root_of(attribute) for attribute in unsaved if _is_unset(self._store.get(attribute))]

    def records(self) -> list[bytes]:
        """Return the current attributes in the form that :meth:`load` accepts, for a framework's checkpoint."""
        self._scans.require_full()
        return self._collect(self._free_bytes)

    def load(self, records: list[bytes]) -> dict[str, Any]:
        """Restore the attributes, and return the adapter's notes. Call this after loading the callbacks' states."""
        self._has_stepped = bool(records)
        return self._restore(records)

    def adopt(self, attributes: Iterable[Attribute]) -> None:
        """Save attributes that the adapter has restored from the state of an earlier release."""
        self._scanner.scan(is_full=True)
        self._changed.update(dict.fromkeys(attributes))
        self._has_stepped = True

    def _restore(self, records: list[bytes]) -> dict[str, Any]:
        saved = dict(map(loads, records))
        notes = saved.pop(None, {})
        for attribute in {*self._entries, *self._changed} - saved.keys() - self._ranks.differing:
            if not clock_of(self._store.get(attribute), since=PROGRAM_START):
                self._store.reset(attribute)
        self._entries = {}
        self._changed = {}
        for attribute, (fields, differs) in saved.items():
            # A resumed program may have dropped a callback, or declared an attribute local.
            if attribute[0] not in self.owners:
                continue
            self._entries[attribute] = _UNSAVED if self._scanner.is_local(attribute) else Entry(*fields)
            if differs:
                self._ranks.differing.add(attribute)
            try:
                self._store.load(attribute, self._entries[attribute])
            except KeyError:
                self._entries[attribute] = _UNSAVED
                self._findings.add(attribute, reports.UNKNOWN)
        self._scanner.scan(is_full=True)
        return notes

    def _record_hook_changes(self, changed: Iterable[Attribute]) -> None:
        for attribute in changed:
            name, key = attribute
            if name not in self.owners or key == CONTENTS:
                self._report(attribute, reports.UNRESTORABLE)
                continue
            self._changed[attribute] = None
            if self.owners[name].is_data and not self._scanner.is_local(attribute):
                self._changed_data.add(attribute)
                # Reading may change the value again.
                self._update(attribute)
                self._changed.pop(attribute, None)
                self._scanner.accept(attribute)

    def _report_batch_changes(self, changed: Iterable[Attribute]) -> None:
        for attribute in changed:
            # Every rank reads the whole stream, and a restarted one reads it again.
            is_of_stream = id(self._scanner.root_of(attribute)) in self._stream_ids
            is_default = id(self._scanner.owners[attribute[0]].value) in self._lazy_ids
            if not (is_of_stream or is_default) and attribute not in self.required:
                self._report(attribute, reports.PER_BATCH)

    def _report(self, attribute: Attribute, problem: Problem) -> None:
        """Name an attribute that is not saved, unless a restart does no harm to it."""
        if self._scanner.is_harmless(attribute):
            return
        if not self._scanner.is_seeded(attribute):
            self._findings.add(attribute, problem)
        self._exclude(attribute)

    def _is_scan_full(self) -> bool:
        return self._scans.is_full or self._is_between_epochs

    def _collect(self, free_bytes: int) -> list[bytes]:
        self._free_bytes = free_bytes
        if not self._has_stepped:
            return []
        self._record_hook_changes(self._scanner.scan(self._is_scan_full()))
        self._update_entries()
        differing = self._ranks.differing
        records = {key: dumps((key, (tuple(entry), key in differing))) for key, entry in self._entries.items()}
        notes = dumps((None, self.notes()))
        free_bytes -= _MARGIN_BYTES + len(notes) + RECORD_OVERHEAD_BYTES * (1 + len(records))
        while records and sum(map(len, records.values())) > free_bytes:
            largest = max(records, key=lambda attribute: len(records[attribute]))
            self._drop_large(largest)
            del records[largest]
        self._findings.report()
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
                self._findings.add(attribute, reports.GUARD)
        self._changed = {}
        self._store.since = time.monotonic()

    def _update(self, attribute: Attribute) -> None:
        if self._scanner.is_local(attribute):
            self._entries[attribute] = _UNSAVED
        elif attribute not in self._entries and self._is_exported(self._store.get(attribute)):
            self._exclude(attribute)
        elif self._is_cache_length(attribute):
            self._entries[attribute] = _UNSAVED
            self._findings.add(attribute, reports.CACHE_LENGTH)
        else:
            try:
                self._entries[attribute] = self._store.save(attribute, self._free_bytes, self._is_scan_full())
            except TooLargeError:
                self._drop_large(attribute)
            except Exception:
                # Pickling runs the methods of arbitrary classes.
                self._entries[attribute] = _UNSAVED
                self._findings.add(attribute, reports.UNSERIALIZABLE)

    def _drop_large(self, attribute: Attribute) -> None:
        if attribute in self.required:
            raise RuntimeError(
                f"{'.'.join(attribute)} has outgrown the {self._free_bytes} bytes that are left for attributes; pass a"
                " larger reserve_bytes, or keep less"
            )
        self._findings.add(attribute, reports.TOO_LARGE)
        self._exclude(attribute)

    def _exclude(self, attribute: Attribute) -> None:
        self._scanner.exclude(attribute)
        # Another rank may still save it.
        self._ranks.differing.add(attribute)
        if attribute in self._entries or attribute in self._changed:
            self._entries[attribute] = _UNSAVED
            self._changed.pop(attribute, None)

    def _is_cache_length(self, attribute: Attribute) -> bool:
        """Return whether an attribute is the new length of a non-persistent buffer, which a restart resets."""
        value = self._store.get(attribute)
        initial = self._initial_caches[attribute[0]]
        if type(value) is not int:
            return False
        shapes = _cache_shapes(self.owners[attribute[0]].value)
        return any(value in shape for key, shape in shapes.items() if shape != initial.get(key))

    def _is_exported(self, value: object) -> bool:
        tensors = self._tensors_in(value)
        if sum(tensor.numel() * tensor.element_size() for tensor in tensors) < _LARGE_BYTES:
            return False
        exported = {tensor.data_ptr() for tensor in self._tensors_in(self._exported())}
        return all(tensor.data_ptr() in exported for tensor in tensors)

    def _tensors_in(self, value: object) -> list[Tensor]:
        """Return the tensors in nested containers and modules, except the model's."""

        def expand(name: str, part: object) -> Iterable[Named]:
            if isinstance(part, nn.Module):
                return [(name, tensor) for tensor in unsaved_tensors(part, self._model_scope)]
            return children(name, part) if kind_of(part) is Kind.CONTAINER else ()

        parts = (part for _, part in walk([("", value)], expand))
        return [part for part in parts if isinstance(part, Tensor) and not self._model_scope.excludes(part)]


def _is_unset(value: object) -> bool:
    return value is None or value is MISSING


def _cache_shapes(owner: object) -> dict[str, tuple[int, ...]]:
    if not isinstance(owner, nn.Module):
        return {}
    return {
        key: getattr(pytorch.own_buffers(owner).get(key), "shape", ()) for key in pytorch.non_persistent_buffers(owner)
    }
