"""The base of the sources that are read in sequence, and that of a loader over an ``IterableDataset``."""

from collections.abc import Sequence
from functools import partial
from socket import socket
from typing import Any, NamedTuple

from torch.utils.data import DataLoader

from muster._data.contents import copy_of, digest_of
from muster._data.generators import OwnedGenerators
from muster._data.loader import single_worker_info
from muster._data.opener import Opener
from muster._data.preview import Preview
from muster._data.reader import Portion, Reader
from muster._data.rehearsal import rehearse
from muster._data.samples import BatchPosition, even_slice, shard_slice, single_threaded
from muster._data.sources import ShardData, Source, split_evenly, with_sample_count
from muster._data.stream import START, Position
from muster._types import Batch, Sample, SourceCursor
from muster._warnings import Refusal, refusal_error, warn

# The limit on the states of all streams of a run, which the ranks exchange in every step.
MAX_STATES_BYTES = 256 << 20

# A larger number of batches stands for an unknown one.
_UNKNOWN_LENGTH = 1 << 60

INEXACT = "The job will survive failures, but each changes its results, and may repeat or leave out some samples"


class Cursor(NamedTuple):
    """The cursor of a sequential source, which is stored as a plain tuple."""

    # The phase's epoch, and the batch's index in it.
    epoch: int = 0
    batch: int = 0
    # The position of each stream, or None at the start of an epoch.
    positions: Sequence[tuple[Any, ...]] | None = None
    # The number of earlier phases that have read the same pass over the stream, and its epoch when this one began.
    num_earlier: int = 0
    first_epoch: int = 0
    # The totals of `Stream.counts` over the batch, if the previous step has read them.
    counts: dict[str, Any] | None = None
    # The serialized state at which each stream's epoch has started, after `Run.start_at`.
    origins: Sequence[bytes | None] | None = None

    @staticmethod
    def parse(stored: SourceCursor) -> "Cursor":
        """Undo :meth:`stored`. None stands for the start of a phase."""
        return Cursor(*stored) if stored else Cursor()

    def stored(self) -> tuple[Any, ...]:
        """Return the plain tuple. It omits the last two fields if they are unused, which keeps a state's hash."""
        return self[:-2] if self.counts is None and self.origins is None else tuple(self)


class SequentialSource(Source):
    """A source with one or more streams, each with a reader. A later phase may continue with the same readers."""

    def __init__(self, batch_size: int | None, data: object, seed: int, limit: int | None) -> None:
        super().__init__(batch_size)
        self._data = data
        self._seed = seed
        self._limit = limit
        self._readers: dict[int, Reader] = {}
        # The sources of the phases whose stream this one may continue, in their order.
        self._earlier: list[SequentialSource] = []
        self._cursor = Cursor()
        self._num_steps: int | None = None

    def num_batches(self, epochs: float) -> None:
        if epochs != int(epochs):
            raise ValueError(f"epochs={epochs} must be a whole number, because a stream's length is unknown")

    def open(self, num_batches: int, sockets: Sequence[socket]) -> None:
        self._num_steps = num_batches if num_batches < _UNKNOWN_LENGTH else None

    def release(self) -> None:
        self._readers.clear()

    def has_read(self, epochs: float, number: int, cursor: SourceCursor) -> bool:
        return Cursor.parse(cursor).epoch >= epochs

    def has_stream_of(self, other: Source) -> bool:
        return isinstance(other, SequentialSource) and other._data is self._data

    def follow(self, earlier: Source) -> None:
        assert isinstance(earlier, SequentialSource)
        if earlier._limit != self._limit:
            raise ValueError(
                "this phase continues the stream of an earlier one, so its batches_per_epoch must give an epoch the"
                " same length"
            )
        self._earlier = [*earlier._earlier, earlier]

    def continued(self, cursor: SourceCursor) -> SourceCursor:
        last = Cursor.parse(cursor)
        return Cursor(
            positions=last.positions,
            num_earlier=last.num_earlier + 1,
            first_epoch=last.first_epoch + last.epoch,
            origins=last.origins,
        ).stored()

    def seek(self, number: int, cursor: SourceCursor) -> BatchPosition:
        self._cursor = Cursor.parse(cursor)
        return BatchPosition(self._cursor.epoch, self._cursor.batch, ends_epoch=None, batch_size=None)

    def first_samples(self) -> list[Sample]:
        reader = self._reader(0)
        # Other samples in the next process do not mean that the data has changed.
        is_comparable = reader.is_exact and not self._cursor.origins
        return reader.peek(0, START, reader.chunk_size).elements if is_comparable else []

    @property
    def _stream_epoch(self) -> int:
        return self._cursor.epoch + self._cursor.first_epoch

    def _create_reader(self, number: int, num_streams: int) -> Reader:
        raise NotImplementedError

    def _check_start(self, reader: Reader) -> None:
        """Find out whether the first stream is reproducible, before anything else has read it."""
        raise NotImplementedError

    def _owner(self, cursor: Cursor) -> "SequentialSource":
        """Return the source of the phase that has the readers."""
        return self._earlier[-cursor.num_earlier] if cursor.num_earlier else self

    def _reader(self, number: int) -> Reader:
        owner = self._owner(self._cursor)
        if number not in owner._readers:
            owner._readers[number] = owner._create_reader(number, self.num_shards)
        reader = owner._readers[number]
        reader.set_origin(self._cursor.origins[number] if self._cursor.origins else None)
        return reader

    def _position(self, number: int) -> Position:
        positions = self._cursor.positions
        return Position(*positions[number]) if positions else START

    def _read(self, number: int, count: int) -> Portion:
        """Read the elements of the selected batch from one of the streams."""
        reader = self._reader(number)
        position = self._position(number)
        if not number and not self._stream_epoch and position == START and reader.opener.stream is None:
            self._check_start(reader)
        return reader.read(self._stream_epoch, position, count)

    def _report_position(self, position: Position, num_streams: int) -> tuple[Any, ...]:
        """Return a stream's position for the other ranks."""
        size = len(position.state or b"")
        limit = MAX_STATES_BYTES // num_streams
        if size > limit:
            raise ValueError(
                f"a stream's state_dict takes {size >> 10} KiB, but the limit is {limit >> 10} KiB for each of"
                f" {num_streams}; save positions instead of buffered data, or let open take start"
            )
        return tuple(position)

    def _advance(
        self, reported: Sequence[tuple[Any, ...]], next_counts: dict[str, Any] | None = None
    ) -> tuple[SourceCursor, bool]:
        """Return the result of :meth:`advance`, given the result of :meth:`_report_position` for each stream."""
        cursor = self._cursor
        positions = [Position(*each) for each in reported]
        ends_epoch = all(position.is_end for position in positions)
        # Only the first stream is rehearsed, and its findings apply to all.
        start = Position(is_exact=positions[0].is_exact, may_seek=positions[0].may_seek)
        if ends_epoch:
            starts = None if start == START else [tuple(start)] * len(positions)
            following = cursor._replace(epoch=cursor.epoch + 1, batch=0, positions=starts, counts=None, origins=None)
            return following.stored(), True
        if start != START:
            reported = [tuple(each._replace(is_exact=start.is_exact, may_seek=start.may_seek)) for each in positions]
        return cursor._replace(batch=cursor.batch + 1, positions=list(reported), counts=next_counts).stored(), False

    def _empty_error(self) -> RuntimeError:
        return RuntimeError(f"the stream has no batch in epoch {self._stream_epoch + 1}; check that it found its files")


class IterableSource(SequentialSource):
    """A ``DataLoader`` over an ``IterableDataset``. Every rank reads all samples, and collates those of its shards."""

    may_use_fewer_shards = True

    def __init__(
        self,
        loader: DataLoader[Any],
        accumulate: int,
        seed: int,
        micro_batch_size: int | None,
        limit: int | None,
        keep_whole: bool = False,
    ):
        size = loader.batch_size or 1
        super().__init__(size * accumulate, loader.dataset, seed, None if limit is None else limit * size)
        self._loader = loader
        self._accumulate = accumulate
        self._num_per_step = size * accumulate
        # With drop_last, an epoch ends before the first incomplete batch of the loader.
        self._multiple = size if loader.drop_last else 1
        self._keep_whole = keep_whole
        self._micro_batch_size = micro_batch_size if loader.batch_size else 1
        self.description = f"an IterableDataset in batches of {self.batch_size}, seed={seed}"
        self._generators = OwnedGenerators(loader.collate_fn)
        # The reader records the dataset's generators as the program has created them.
        self._reader(0)

    def generator_owners(self) -> tuple[object, ...]:
        return (self._loader,)

    def seek(self, number: int, cursor: SourceCursor) -> BatchPosition:
        position = super().seek(number, cursor)
        self._samples, self._digest, self._next = self._read(0, self._num_per_step)
        if not self._samples:
            raise self._empty_error()
        if self._cursor.num_earlier:
            self._drop_incomplete_batch()
        batch_size = len(self._samples) if self._loader.batch_size else None
        return BatchPosition(position.epoch, position.index, ends_epoch=self._next.is_end, batch_size=batch_size)

    def read(self, shard: int) -> ShardData:
        size = self._loader.batch_size
        if size and self._keep_whole and self.num_shards <= self._accumulate:
            batches = [self._samples[start : start + size] for start in range(0, len(self._samples), size)]
            in_turns = slice(shard, None, self.num_shards)
            parts = batches[in_turns if self.is_per_shard else even_slice(len(batches), shard, self.num_shards)]
            samples = [sample for part in parts for sample in part]
        else:
            full_length = self.batch_size if size else None
            samples = self._samples[shard_slice(len(self._samples), shard, self.num_shards, full_length)]
            parts = split_evenly(samples, self._micro_batch_size)
        pairs = zip(self._collate_all(parts, shard), parts, strict=True)
        micro_batches = [with_sample_count(batch, len(part) if size else None) for batch, part in pairs]
        return ShardData(micro_batches, digest_of(samples), self._report(shard))

    def preview(self, count: int) -> list[Preview]:
        size = self._loader.batch_size
        if not size:
            return []
        samples = self._reader(0).peek(self._stream_epoch, self._position(0), count * self._num_per_step).elements
        starts = range(0, len(samples), self._num_per_step)
        return [Preview.of(samples[start : start + size], self._loader.collate_fn) for start in starts]

    def advance(self, reports: Sequence[Any], position: BatchPosition) -> tuple[SourceCursor, bool]:
        if self.bypass:
            self.bypass.check_settings()
        if len({batch_digest for batch_digest, _ in reports}) > 1:
            raise RuntimeError(
                f"the ranks read different samples from {type(self._loader.dataset).__name__} in batch"
                f" {position.index + 1} of epoch {position.epoch + 1}; it must yield the same samples in every process,"
                " or use muster.Stream to give each shard its own"
            )
        _, following = reports[0]
        return self._advance([following])

    def cursor_at(self, number: int, epoch: int, index: int) -> SourceCursor:
        return Cursor(epoch, index, [tuple(Position(index))]).stored()

    def _create_reader(self, number: int, num_streams: int) -> Reader:
        dataset = self._loader.dataset
        opener = Opener(lambda: dataset, (self._seed,), partial(single_worker_info, self._loader), shared=dataset)
        return Reader(opener, self._num_per_step, limit=self._limit, multiple=self._multiple)

    def _check_start(self, reader: Reader) -> None:
        if not rehearse(reader, are_elements_batches=not self._loader.batch_size):
            return
        problem = f"{reader.opener.name} is not reproducible: it yields other samples in each process"
        if self.num_shards > 1:
            raise refusal_error(
                f"{problem}, so the shards cannot divide them; give its shuffle a seed, or give each shard its own"
                " files with muster.Stream",
                Refusal,
            )
        warn(f"{problem}. {INEXACT}; give its shuffle a seed to avoid that", kind="unknowable")

    def _drop_incomplete_batch(self) -> None:
        """Apply ``drop_last``, which the reader of an earlier phase does only for that phase's batch size."""
        rest = self._reader(0).peek(self._stream_epoch, self._next, self._multiple)
        if len(rest.elements) < self._multiple:
            self._next = rest.following
        num_whole = len(self._samples) - len(self._samples) % self._multiple
        self._samples = self._samples[:num_whole] or self._samples

    def _collate_all(self, parts: list[list[Sample]], key: int) -> list[Batch]:
        """Collate groups of the selected batch's samples, with random numbers that depend on ``key``."""

        def collate() -> list[Batch]:
            self._generators.seed(self._seed, self._cursor.epoch, self._cursor.batch, key)
            # A shard may be computed again, after the program has changed its samples in place. Without a batch size,
            # each element of the dataset is already a batch.
            return [self._loader.collate_fn(part if self._loader.batch_size else part[0]) for part in copy_of(parts)]

        with single_threaded():
            return self._generators.read(self._cursor.epoch, collate)

    def _report(self, shard: int) -> tuple[bytes, tuple[Any, ...] | None]:
        """Return the digest of the selected batch, and for the first shard the position after it."""
        if shard:
            return self._digest, None
        self._reader(0).warn_of_cost(
            self._num_steps, "give it state_dict and load_state_dict, or use a muster.Stream that takes start"
        )
        # The stream's `state_dict` may differ between ranks at the same position, so all adopt that of the first shard.
        return self._digest, self._report_position(self._next, num_streams=1)
