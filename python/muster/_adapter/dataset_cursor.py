"""Supports a dataset with a cursor: one whose ``__getitem__`` returns its next sample, whatever the index.

With ``--adapt``, each shard stands for a process with a cursor of its own, and all of these move alike. A shard
therefore reads from the cursor of the step's start, and every rank then moves the cursor once. The trainer saves it
like any attribute that a hook has changed.
"""

from collections.abc import Callable
from typing import Any, TypeVar

from muster._adapter.refusals import reject
from muster._adapter.rollback import Rollback
from muster._data.preview import SampleReader
from muster._data.samples import unwrap_all
from muster._data.sources import LoaderSource, Source
from muster._host.startup import process_view
from muster._state.fingerprints import fingerprint, matches

_Result = TypeVar("_Result")


class DatasetCursor:
    """Keeps the reads of a source from moving its dataset's cursor."""

    def __init__(self, source: LoaderSource) -> None:
        self._dataset = source.batches.loader.dataset
        self._read = source.read
        call_in_reader = source.call_in_reader
        vars(source).update(
            read=lambda shard: self.without_moving(lambda: self._read(shard)),
            call_in_reader=lambda function: self.without_moving(lambda: call_in_reader(function)),
        )
        source.batches.save_dataset = lambda: _snapshot(self._dataset).restore

    @staticmethod
    def of(source: Source) -> "DatasetCursor | None":
        """Return the cursor of an adapted program's dataset, if it has one. Call this before anything else reads."""
        if process_view() is None or not isinstance(source, LoaderSource):
            return None
        dataset, indices = source.indexed_data()
        if not source.call_in_reader(lambda: _has_cursor(dataset, indices[0])):
            return None
        if source.batches.loader.num_workers:
            reject(f"loader processes with {type(dataset).__name__}, whose samples depend on those read before")
        return DatasetCursor(source)

    def without_moving(self, read: Callable[[], _Result]) -> _Result:
        """Return the result of ``read``, and undo its changes to the dataset."""
        snapshot = _snapshot(self._dataset)
        try:
            return read()
        finally:
            snapshot.restore()

    def advance(self) -> None:
        """Move the cursor past the samples of the current step. Call this after the inner loop."""
        self._read(0)


def _snapshot(dataset: object) -> Rollback:
    return Rollback(unwrap_all(dataset))


def _has_cursor(dataset: Any, index: Any) -> bool:
    """Return whether a second read gives another sample, and a read from the restored attributes the same."""
    snapshot = _snapshot(dataset)
    reader = SampleReader(dataset)
    try:
        first = fingerprint(reader.read([index]))
        if matches(first, fingerprint(reader.read([index]))):
            return False
        snapshot.restore()
        is_repeated = matches(first, fingerprint(reader.read([index])))
    except Exception:
        # Only a step that needs this sample may fail.
        return False
    snapshot.restore()
    return is_repeated
