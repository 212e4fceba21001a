"""The sources of training data: the common interface, and those that are read by index."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from socket import socket
from typing import Any

from muster._data.bypass import Bypass
from muster._data.loader import LoaderPlan, initialize_worker
from muster._data.prefetch import Prefetcher
from muster._data.preview import Preview, SampleReader, call_in_process, spread
from muster._data.samples import BatchPosition, Samples, count_samples, digest, even_slice
from muster._types import Batch, Sample, SourceCursor

# A collated micro-batch, and its number of samples.
MicroBatch = tuple[Batch, int]


@dataclass(frozen=True)
class ShardData:
    """The data of one shard."""

    micro_batches: list[MicroBatch]
    # The digest of its samples, for the job's audit record (the ledger).
    digest: bytes
    # A value that every rank receives in `Source.advance`.
    report: Any = None


class Source:
    """The base class of data sources. By itself it has no data: each shard yields its own number.

    A cursor is a saved position in the data, whose form depends on the source.
    """

    # Whether no batch has more than `batch_size` samples, and the shards beyond `num_shards` read as empty.
    may_use_fewer_shards = False

    def __init__(self, batch_size: int | None) -> None:
        # The settings that determine the batches. A run can resume only with the same ones.
        self.description = f"no dataset, batch_size={batch_size}"
        # The number of samples in a typical batch and in an epoch, if they are known.
        self.batch_size = batch_size
        self.num_samples = 0
        # The number of shards that get samples. With a loader that keeps batches whole, the run may have more.
        self.num_shards = 1
        # Whether each shard adds batches of its own, so that the number of shards determines a step's samples.
        self.is_per_shard = False
        # The loader that this source reads without its own iteration, if there is one.
        self.bypass: Bypass | None = None
        # The number of the selected batch.
        self._number = 0

    def num_batches(self, epochs: float) -> int | None:
        """Return the maximum number of batches in ``epochs`` epochs, or None if it is not known in advance."""
        raise TypeError("epochs needs a dataset; without one, pass the number of steps: run.steps(count=1000)")

    def open(self, num_batches: int, sockets: Sequence[socket]) -> None:
        """Start background work. Child processes must close ``sockets``."""

    def close(self) -> None:
        """Stop background work."""

    def release(self) -> None:
        """Drop the open streams, after the last step of the run."""

    def seek(self, number: int, cursor: SourceCursor) -> BatchPosition:
        """Select a batch, given the result of :meth:`advance` for the batch before it, or None for the first one."""
        self._number = number
        return BatchPosition(epoch=0, index=number, ends_epoch=False, batch_size=self.batch_size)

    def read(self, shard: int) -> ShardData:
        """Read a shard of the selected batch."""
        size = 1
        if self.batch_size:
            rows = even_slice(self.batch_size, shard, self.num_shards)
            size = rows.stop - rows.start
        return ShardData([(shard, size)] if size else [], digest([self._number, shard]))

    def example(self, shard: int) -> MicroBatch:
        """Return any micro-batch of a shard that has samples in the selected batch."""
        return self.read(shard).micro_batches[0]

    def rows(self, shard: int) -> list[int]:
        """Return the dataset indices of a shard of the selected batch, if samples have indices."""
        return []

    def advance(self, reports: Sequence[Any], position: BatchPosition) -> tuple[SourceCursor, bool]:
        """Return the cursor after the selected batch and whether it ends an epoch, given the reports of all shards."""
        return None, bool(position.ends_epoch)

    def cursor_at(self, number: int, epoch: int, index: int) -> SourceCursor:
        """Return the cursor before a batch, without reading the earlier ones."""
        raise TypeError("only a DataLoader can skip to a batch")

    def has_read(self, epochs: float, number: int, cursor: SourceCursor) -> bool:
        """Return whether ``epochs`` epochs are complete before a batch, if that can precede :meth:`num_batches`."""
        return False

    def can_continue(self, description: str | None, cursor: SourceCursor) -> bool:
        """Return whether this source can continue from the cursor of a source with this description."""
        return description == self.description

    def has_stream_of(self, other: "Source") -> bool:
        """Return whether the source of another phase reads the same stream."""
        return False

    def follow(self, earlier: "Source") -> None:
        """Prepare to continue that stream where an earlier phase ends."""
        raise NotImplementedError

    def continued(self, cursor: SourceCursor) -> SourceCursor:
        """Return the first cursor of this source, given the last one of the source that it follows."""
        raise NotImplementedError

    @property
    def has_samples(self) -> bool:
        """Whether the shards get data, rather than their numbers."""
        return type(self) is not Source

    def watched_objects(self) -> list[object]:
        """Return the objects whose changes a restart would lose. A stream has none, because it is read again."""
        return []

    def generator_owners(self) -> tuple[object, ...]:
        """Return the objects whose random generators follow from the position in the data."""
        return tuple(self.watched_objects())

    def indexed_data(self) -> tuple[Any, Sequence[Any]]:
        """Return the map-style dataset and the indices of its first epoch, if there is one."""
        return None, ()

    def first_samples(self) -> list[Sample]:
        """Return the first samples of sequential data."""
        return []

    def preview(self, count: int) -> list[Preview]:
        """Return up to ``count`` batches of the selected epoch, if a loader collates them from single samples."""
        return []

    def call_in_reader(self, function: Callable[[], Any]) -> Any:
        """Call a function that reads samples, in the same kind of process as training does."""
        return function()


class _MicroBatches:
    """Reads each shard of a plan as a list of micro-batches."""

    def __init__(self, plan: Samples | LoaderPlan, max_size: int | None, is_batched: bool = True) -> None:
        """Without ``is_batched``, each element of the dataset is already a batch."""
        self._plan = plan
        self._max_size = max_size
        self._is_batched = is_batched
        self.indices = plan.indices

    def read(self, step: int, shard: int, num_shards: int) -> list[MicroBatch]:
        parts = [
            part for group in self._plan.parts(step, shard, num_shards) for part in split_evenly(group, self._max_size)
        ]
        return [with_sample_count(self._plan.read_at(part), len(part) if self._is_batched else None) for part in parts]


class IndexedSource(Source):
    """A source whose samples can be read by index, in any order."""

    def __init__(self, plan: Samples | LoaderPlan, micro_batch_size: int | None, workers: int) -> None:
        super().__init__(plan.batch_position(0).batch_size)
        self._plan = plan
        self._workers = workers
        self._micro_batches = _MicroBatches(plan, micro_batch_size)
        self._prefetcher: Prefetcher | None = None
        self._prefetched_batches = range(0)
        self._sockets: Sequence[socket] = ()
        self._initialize_worker: Callable[[int, int], None] | None = None
        self._pin_memory = False

    def open(self, num_batches: int, sockets: Sequence[socket]) -> None:
        self._num_batches = num_batches
        self._sockets = sockets

    def close(self) -> None:
        if self._prefetcher:
            self._prefetcher.close()
            self._prefetcher = None

    def seek(self, number: int, cursor: SourceCursor) -> BatchPosition:
        self._number = number
        return self._plan.batch_position(number)

    def read(self, shard: int) -> ShardData:
        if self._workers > 0 and shard < self.num_shards:
            micro_batches = self._start_workers().read(self._number, shard)
        else:
            micro_batches = self._micro_batches.read(self._number, shard, self.num_shards)
        return ShardData(micro_batches, digest(self._indices(shard)), self._report())

    def rows(self, shard: int) -> list[int]:
        return [index for index in self._indices(shard) if isinstance(index, int) and index >= 0]

    def call_in_reader(self, function: Callable[[], Any]) -> Any:
        if not self._workers:
            return function()
        # A dataset may open a file on first use. If it did so here, all workers would share that file's position.
        return call_in_process(function, self._sockets, self._initialize_worker)

    def _start_workers(self) -> Prefetcher:
        """Return the prefetcher for the selected batch. Starts new worker processes if that batch needs them."""
        batches = self._worker_batch_range()
        if self._prefetcher is None or batches != self._prefetched_batches:
            self.close()
            self._prefetcher = Prefetcher(
                self._micro_batches,
                self._workers,
                self.num_shards,
                batches.stop,
                self._sockets,
                self._initialize_worker,
                self._pin_memory,
            )
            self._prefetched_batches = batches
        return self._prefetcher

    def _worker_batch_range(self) -> range:
        """Return the range of batches, including the selected one, that one set of worker processes reads."""
        return range(self._num_batches)

    def _indices(self, shard: int) -> list[Any]:
        return self._plan.indices(self._number, shard, self.num_shards)

    def _report(self) -> Any:
        return None


class DatasetSource(IndexedSource):
    """A map-style dataset that Muster shuffles itself. Every batch is full, and may span two epochs."""

    def __init__(self, dataset: Any, batch_size: int, seed: int, micro_batch_size: int | None, workers: int) -> None:
        self.samples = Samples(dataset, batch_size, seed)
        super().__init__(self.samples, micro_batch_size, workers)
        self.num_samples = self.samples.length
        self.description = f"a dataset of length {self.num_samples}, batch_size={batch_size}, seed={seed}"

    def num_batches(self, epochs: float) -> int:
        return math.ceil(epochs * self.num_samples / self.samples.batch_size)

    def indexed_data(self) -> tuple[Any, Sequence[Any]]:
        return self.samples.dataset, range(self.num_samples)

    def watched_objects(self) -> list[object]:
        return [self.samples.dataset]


class LoaderSource(IndexedSource):
    """A map-style ``DataLoader``, with its sampler and ``collate_fn``.

    Its cursor is a digest of the sample order, and the epoch and index of the next step. States from earlier releases
    have only ``Epoch.digest``.
    """

    def __init__(self, plan: LoaderPlan, micro_batch_size: int | None, workers: int) -> None:
        self._loader_plan = plan
        self.batches = batches = plan.batches
        super().__init__(plan, micro_batch_size, workers)
        self._is_batched = batches.loader.batch_sampler is not None
        self.may_use_fewer_shards = batches.loader.batch_size is not None or not self._is_batched
        self._micro_batches = _MicroBatches(plan, micro_batch_size, self._is_batched)
        self._initialize_worker = partial(initialize_worker, batches.loader)
        self._pin_memory = batches.loader.pin_memory
        self.num_samples = batches.num_samples
        self.description = self._describe(self.num_samples, plan.steps_per_epoch)
        # Called with the number of an epoch whose sampler yields more batches than its length.
        self.on_truncated: Callable[[int], None] = lambda epoch: None
        # The number of the plan's steps that short epochs have left unused.
        self._num_unused = 0

    def num_batches(self, epochs: float) -> int:
        return math.ceil(epochs * self._loader_plan.steps_per_epoch)

    def seek(self, number: int, cursor: SourceCursor) -> BatchPosition:
        plan = self._loader_plan
        self._num_unused = self._step_at(cursor) - number if isinstance(cursor, tuple) else 0
        plan.select(number + self._num_unused)
        position = super().seek(number + self._num_unused, cursor)
        if plan.batches.epoch(position.epoch).is_truncated:
            self.on_truncated(position.epoch)
        if position.index and not self._has_order(cursor):
            raise RuntimeError(
                f"the DataLoader's order in epoch {position.epoch + 1} differs from the one that this run has started,"
                " so samples would be repeated or skipped; restore the sampler, its seed and the batch size, or start"
                " over with --fresh"
            )
        return position if self._is_batched else replace(position, batch_size=None)

    def advance(self, reports: Sequence[Any], position: BatchPosition) -> tuple[SourceCursor, bool]:
        if self.bypass:
            self.bypass.check_settings()
        if any(report != self._report() for report in reports):
            raise RuntimeError(
                f"the ranks disagree on the DataLoader's order in epoch {position.epoch + 1}; its sampler must not"
                " depend on the rank, the time, or the order of a set or a directory listing"
            )
        following = (position.epoch + 1, 0) if position.ends_epoch else (position.epoch, position.index + 1)
        return (self._loader_plan.order_digest(self._number), *following), bool(position.ends_epoch)

    def cursor_at(self, number: int, epoch: int, index: int) -> SourceCursor:
        plan = self._loader_plan
        step = epoch * plan.steps_per_epoch + index
        if not plan.offsets(step):
            return b"", epoch + 1, 0
        return plan.order_digest(step), epoch, index

    def has_read(self, epochs: float, number: int, cursor: SourceCursor) -> bool:
        return isinstance(cursor, tuple) and self._step_at(cursor) >= self.num_batches(epochs)

    def can_continue(self, description: str | None, cursor: SourceCursor) -> bool:
        plan = self._loader_plan
        lengths = plan.lengths_with_other_batches() if isinstance(cursor, tuple) else []
        # If epochs had more steps before, the run would reach its number of steps before the end of its last epoch.
        others = [self._describe(samples, steps) for samples, steps in lengths if steps <= plan.steps_per_epoch]
        return description in (self.description, *others)

    def indexed_data(self) -> tuple[Any, Sequence[Any]]:
        batches = self._loader_plan.batches
        return batches.loader.dataset, batches.epoch(0).indices

    def watched_objects(self) -> list[object]:
        loader = self._loader_plan.batches.loader
        return [loader.dataset, loader.collate_fn, loader.sampler, loader.batch_sampler]

    def preview(self, count: int) -> list[Preview]:
        plan = self._loader_plan
        epoch = plan.batches.epoch(self._number // plan.steps_per_epoch)
        numbers = spread(range(epoch.num_batches), count) if self._is_batched else []
        return [self._preview(epoch.indices[epoch.starts[number] : epoch.starts[number + 1]]) for number in numbers]

    def _preview(self, indices: list[Any]) -> Preview:
        loader = self._loader_plan.batches.loader

        def read(rows: range) -> Batch:
            return self.call_in_reader(lambda: SampleReader(loader.dataset).read([indices[row] for row in rows]))

        # Read the samples once, so that the parts have the same augmentation as the whole batch.
        samples = read(range(len(indices)))
        if isinstance(samples, list) and len(samples) == len(indices):
            return Preview.of(samples, loader.collate_fn)
        # The dataset's `__getitems__` has already combined them.
        return Preview(len(indices), lambda rows: loader.collate_fn(read(rows)))

    def _describe(self, num_samples: int, num_steps: int) -> str:
        return f"a DataLoader with {num_samples} samples in {num_steps} steps, seed={self._loader_plan.batches.seed}"

    def _step_at(self, cursor: tuple[bytes, int, int]) -> int:
        _, epoch, index = cursor
        return epoch * self._loader_plan.steps_per_epoch + index

    def _has_order(self, cursor: SourceCursor) -> bool:
        """Return whether the selected epoch has the sample order that a cursor records."""
        if isinstance(cursor, tuple):
            order_digest, _, _ = cursor
            return order_digest == self._loader_plan.order_digest(self._number)
        return cursor in self._loader_plan.batch_digests(self._number)

    def _worker_batch_range(self) -> range:
        # As with a DataLoader, each epoch has new workers, which see the changes that the loop has made to the dataset.
        first = self._number - self._number % self._loader_plan.steps_per_epoch
        end = first + self._loader_plan.num_steps(self._number // self._loader_plan.steps_per_epoch)
        return range(first, min(end, self._num_batches + self._num_unused))

    def _report(self) -> bytes:
        return self._loader_plan.batches.epoch(self._number // self._loader_plan.steps_per_epoch).digest


def with_sample_count(batch: Batch, num_samples: int | None) -> MicroBatch:
    """Return a micro-batch. Without ``num_samples``, the length of its first tensor counts."""
    return batch, num_samples or count_samples(batch) or 1


def split_evenly(items: list[Any], max_size: int | None) -> list[list[Any]]:
    """Split a shard into the fewest micro-batches of nearly equal size."""
    if not items:
        return []
    count = math.ceil(len(items) / max_size) if max_size else 1
    return [items[even_slice(len(items), number, count)] for number in range(count)]
