"""The source for a loader whose own iteration has to run. Every rank reads all its batches, which stay whole."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from torch.utils.data import DataLoader, IterableDataset

from muster._data.contents import copy_of, digest_of
from muster._data.loader import Batches, LoaderPlan, initialize_worker
from muster._data.loader_parts import bases_of, first_base, length_of
from muster._data.loader_state import Origin
from muster._data.opener import Opener
from muster._data.own_iteration import OwnIteration
from muster._data.preview import call_in_process
from muster._data.reader import Portion, Reader
from muster._data.samples import BatchPosition, count_samples, even_slice
from muster._data.sequential import IterableSource
from muster._data.sources import LoaderSource, MicroBatch, ShardData, Source
from muster._data.stream import START, Position
from muster._random import global_states, using_states
from muster._types import Batch, SourceCursor
from muster._warnings import warn


class _Cursor(NamedTuple):
    """The cursor of an :class:`IteratedSource`, which is stored as a plain tuple."""

    epoch: int
    # The step's index in the epoch.
    step: int
    # The reader's `Position`, as a plain tuple.
    position: tuple[Any, ...]
    origin: Origin


class IteratedSource(Source):
    """A loader whose batches differ from those of a plain ``DataLoader``.

    It also continues from the cursor of a source that has read the loader without its own iteration.
    """

    def __init__(self, loader: Any, accumulate: int, seed: int, limit: int | None) -> None:
        self._base = base = first_base(loader)
        super().__init__(base.batch_size and base.batch_size * accumulate)
        self._loader = loader
        self._accumulate = accumulate
        self._seed = seed
        self._limit = limit
        self._iteration = OwnIteration(loader, seed, limit)
        self._name = self._iteration.name
        self.description = f"a loader with its own iteration, accumulate={accumulate}, seed={seed}"
        self._reader = self._create_reader()
        lengths = [number for number in (length_of(loader), limit) if number is not None]
        # This is only an estimate, because the iteration need not keep to the loader's length.
        self._steps_per_epoch = math.ceil(min(lengths) / accumulate) if lengths else None
        self._indices = self._list_indices()
        self.num_samples = len(self._indices)
        self._epoch = self._index = 0
        self._position = START
        self._origin: Origin = (0, {})
        # The batches of the selected step, once they have been read.
        self._step: Portion | None = None
        self._warned: set[str] = set()

    def num_batches(self, epochs: float) -> None:
        if epochs != int(epochs) and self._steps_per_epoch is None:
            raise ValueError(f"epochs={epochs} must be a whole number, because {self._name} has no length")

    def close(self) -> None:
        self._iteration.close()
        self._reader = self._create_reader()

    def has_read(self, epochs: float, number: int, cursor: SourceCursor) -> bool:
        at = self._parse(number, cursor)
        whole, fraction = divmod(epochs, 1)
        return (at.epoch, at.step) >= (whole, fraction * (self._steps_per_epoch or 0))

    def can_continue(self, description: str | None, cursor: SourceCursor) -> bool:
        if description == self.description:
            return True
        with suppress(RuntimeError):
            return bool(call_in_process(lambda: self._bypassing_source().can_continue(description, cursor)))
        return False

    def has_stream_of(self, other: Source) -> bool:
        is_stream = isinstance(self._base.dataset, IterableDataset) or length_of(self._loader) is None
        return is_stream and isinstance(other, IteratedSource) and other._loader is self._loader

    def follow(self, earlier: Source) -> None:
        raise ValueError(
            f"{self._name} has its own iteration, so this phase would read its stream from the beginning, and repeat"
            " the data of an earlier phase; pass the same muster.Stream to both phases"
        )

    def cursor_at(self, number: int, epoch: int, index: int) -> SourceCursor:
        return tuple(_Cursor(epoch, index, tuple(Position(index)), origin=(epoch, {})))

    def seek(self, number: int, cursor: SourceCursor) -> BatchPosition:
        self._epoch, self._index, position, self._origin = self._parse(number, cursor)
        self._position = Position(*position)
        self._step = None
        self._iteration.select(self._epoch)
        # The position comes from another source or from a trainer's checkpoint, whose epochs may have been longer.
        if self._index and self._position.digest is None and not self._read_step().elements:
            return self.seek(number, self.cursor_at(number, self._epoch + 1, index=0))
        return _LazyBatchPosition(self._epoch, self._index, self)

    def batches(self) -> list[Batch]:
        """Return the batches of the selected step."""
        batches = self._read_step().elements
        if not batches:
            raise RuntimeError(
                f"{self._name} yields no batch in epoch {self._epoch + 1}; it must start over each time that it is"
                " iterated"
            )
        return batches

    def ends_epoch(self) -> bool:
        """Return whether the selected step is the last one of its epoch."""
        return self._read_step().following.is_end

    def read(self, shard: int) -> ShardData:
        batches = self.batches()
        if not shard and self.num_shards > self._accumulate:
            self._warn_once(
                f"{self._name} has its own iteration, so its batches stay whole, and only {self._accumulate} of the"
                f" {self.num_shards} shards can have work; to use them all with the same global batch, give it smaller"
                f" batches and accumulate {self.num_shards} of those"
            )
        own = batches[even_slice(len(batches), shard, self.num_shards)]
        return self._shard_data(shard, [self._micro_batch(batch) for batch in own])

    def example(self, shard: int) -> MicroBatch:
        return self._micro_batch(self.batches()[0])

    def advance(self, reports: Sequence[Any], position: BatchPosition) -> tuple[SourceCursor, bool]:
        if len({digest for digest, _ in reports}) > 1:
            raise RuntimeError(
                f"the ranks read different batches from {self._name} in step {position.index + 1} of epoch"
                f" {position.epoch + 1}; it must yield the same batches in every process, so give its generators a"
                " seed, and draw random numbers in only one of its threads"
            )
        _, cursor = reports[0]
        return cursor, _Cursor(*cursor).epoch > position.epoch

    def watched_objects(self) -> list[object]:
        bases = [base for base in bases_of(self._loader) if not isinstance(base.dataset, IterableDataset)]
        return [part for base in bases for part in (base.dataset, base.collate_fn)]

    def generator_owners(self) -> tuple[object, ...]:
        return (self._loader,)

    def indexed_data(self) -> tuple[Any, Sequence[Any]]:
        return (self._base.dataset, self._indices) if self._indices else (None, ())

    def call_in_reader(self, function: Callable[[], Any]) -> Any:
        if not self._base.num_workers:
            return function()
        return call_in_process(function, initialize=partial(initialize_worker, self._base))

    def num_samples_in(self, batch: Batch) -> int:
        """Return the weight of an element of :meth:`batches`."""
        return count_samples(batch) or 1

    def _micro_batch(self, batch: Batch) -> MicroBatch:
        # A shard may be computed again, after the program has changed its batches in place.
        return copy_of(batch), count_samples(batch) or 1

    def _shard_data(self, shard: int, micro_batches: list[MicroBatch]) -> ShardData:
        digest = self._read_step().digest
        if not shard:
            self._reader.warn_of_cost(
                self._steps_per_epoch, "pass a plain DataLoader, or a muster.Stream that can seek"
            )
        # All ranks adopt the first shard's cursor.
        report = digest, None if shard else tuple(self._next_cursor())
        return ShardData(micro_batches, digest_of([digest, shard]), report)

    def _next_cursor(self) -> _Cursor:
        if not self.ends_epoch():
            return _Cursor(self._epoch, self._index + 1, tuple(self._read_step().following), self._iteration.origin)
        assert self._iteration.following is not None
        epoch, origin = self._iteration.following
        origin_epoch, _ = origin
        if origin_epoch < epoch:
            self._warn_once(
                f"{self._name} keeps an iterator or a large value from one epoch to the next, so a restarted process"
                " has to read the earlier epochs again"
            )
        return _Cursor(epoch, 0, tuple(START), origin)

    def _read_step(self) -> Portion:
        if self._step is None:
            # The program may ask for the position at any time, which must not change its random numbers.
            with using_states(global_states()):
                self._step = self._reader.read(self._epoch, self._position, self._accumulate)
        return self._step

    def _create_reader(self) -> Reader:
        opener = Opener(self._open, (self._seed,), loader=self._loader)
        return Reader(opener, self._accumulate, is_repeatable=True)

    def _open(self) -> Iterator[Batch]:
        return self._iteration.read(self._epoch, self._origin)

    def _parse(self, number: int, cursor: SourceCursor) -> _Cursor:
        """Return the cursor in the form of this source."""
        if cursor is None or isinstance(cursor, bytes):
            # The earliest cursors of a `LoaderSource` have only a digest.
            epoch, index = divmod(number, self._steps_per_epoch or number + 1)
        elif isinstance(cursor[-1], tuple):
            # Only this source's cursor ends with a tuple.
            return _Cursor(*cursor)
        elif isinstance(cursor[0], bytes):
            # The cursor of a `LoaderSource`.
            _, epoch, index = cursor
        else:
            # The cursor of an `IterableSource`.
            epoch, index, *_ = cursor
        return _Cursor(*self.cursor_at(number, epoch, index))

    def _bypassing_source(self) -> Source:
        base: DataLoader[Any] = self._base
        if isinstance(base.dataset, IterableDataset):
            return IterableSource(base, self._accumulate, self._seed, micro_batch_size=None, limit=self._limit)
        plan = LoaderPlan(Batches(base, self._seed, self._limit), self._accumulate)
        return LoaderSource(plan, micro_batch_size=None, workers=0)

    def _list_indices(self) -> Sequence[Any]:
        """Return the indices that the sampler yields in the first epoch, which identify the experiment."""
        if bases_of(self._loader):
            with suppress(RuntimeError):
                # Iterating over a sampler may change it.
                return call_in_process(lambda: self._bypassing_source().indexed_data()[1])
        return ()

    def _warn_once(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            warn(message, kind="speed")


class _LazyBatchPosition(BatchPosition):
    """A position that reads its step on demand, so that the loader sees what the program sets before the inner loop."""

    def __init__(self, epoch: int, index: int, source: IteratedSource) -> None:
        vars(self).update(epoch=epoch, index=index, source=source)

    @property
    def ends_epoch(self) -> bool:
        return vars(self)["source"].ends_epoch()

    @property
    def batch_size(self) -> int:
        source = vars(self)["source"]
        return sum(map(source.num_samples_in, source.batches()))
