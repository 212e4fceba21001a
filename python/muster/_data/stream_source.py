"""The source of a ``muster.Stream``: one stream for each shard, with its counts and its position."""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from muster._data.contents import copy_of, digest_of
from muster._data.opener import Opener
from muster._data.reader import Reader
from muster._data.rehearsal import rehearse
from muster._data.samples import BatchPosition
from muster._data.sequential import INEXACT, Cursor, SequentialSource
from muster._data.sources import MicroBatch, ShardData, Source, with_sample_count
from muster._data.stream import START, Position, Stream
from muster._results import add_up, to_transferable
from muster._serialize import dumps_loadable, loads
from muster._types import Batch, SourceCursor
from muster._warnings import warn

# States of this size fit in any run, without `reserve_bytes`.
_UNRESERVED_BYTES = 128 << 10
# Marks a position of `Run.stream_position` that lies in a later epoch.
_EPOCH_KEY = "muster_epoch"


class _Report(NamedTuple):
    """The report of a ``Stream``'s shard, which travels as a plain tuple."""

    has_batches: bool
    following: tuple[Any, ...]
    # The shard's counts in this step, unless the cursor has their totals, and those in the next one.
    counts: dict[str, Any]
    next_counts: dict[str, Any]


class StreamSource(SequentialSource):
    """A :class:`Stream`. Its epoch ends when the streams of all shards have ended."""

    def __init__(self, stream: Stream, accumulate: int, seed: int, limit: int | None) -> None:
        super().__init__(None, stream, seed, limit)
        self._stream = stream
        self._accumulate = accumulate
        self.description = f"a muster.Stream, accumulate={accumulate}, seed={seed}"
        self.counts: dict[str, Any] | None = None
        """The totals of ``Stream.counts`` over the selected batch, once they are known."""
        # The shards that this process has read since the last step.
        self._used: set[int] = set()

    @property
    def lacks_counts(self) -> bool:
        """Whether all shards must be counted before the selected batch is computed."""
        return self._stream.counts is not None and self.counts is None

    def seek(self, number: int, cursor: SourceCursor) -> BatchPosition:
        previous = self._cursor
        position = super().seek(number, cursor)
        is_same_batch = (previous.epoch, previous.batch) == (position.epoch, position.index)
        if self._cursor.counts is not None or not is_same_batch:
            self.counts = self._cursor.counts
        return position

    def count(self, shard: int) -> dict[str, Any]:
        """Return a shard's counts in the selected batch."""
        return self._count(self._read(shard, self._accumulate).elements)

    def set_counts(self, by_shard: Iterable[dict[str, Any]]) -> None:
        """Take the results of :meth:`count` for all shards, in their order."""
        self.counts = add_up(by_shard)

    def recover_counts(self, reports: Sequence[Any]) -> None:
        """Take the counts from the reports of all shards, once the batch has been computed."""
        self.set_counts(_Report(*report).counts for report in reports)

    def position_of(self, cursor: SourceCursor, shard: int) -> Any:
        """Return the result of ``Run.stream_position`` at a cursor."""
        at = Cursor.parse(cursor)
        position = self._position_in_epoch(at, shard)
        epoch = at.epoch + at.first_epoch
        return {_EPOCH_KEY: epoch, "batch": at.batch, "position": position} if epoch else position

    def cursor_from(self, number: int, positions: Sequence[Any]) -> SourceCursor:
        """Return the cursor before a batch, given the result of :meth:`position_of` for each shard."""
        if len(positions) != self.num_shards:
            raise ValueError(
                f"run.start_at got {len(positions)} positions, but the job has {self.num_shards} streams; start it with"
                " as many shards, times the size of any data_mesh, as the checkpoint has data-parallel ranks"
            )
        epoch = 0
        if isinstance(first := positions[0], dict) and _EPOCH_KEY in first:
            epoch = first[_EPOCH_KEY]
            number = first["batch"]
            positions = [each["position"] for each in positions]
        starts = []
        for position in positions:
            chunk, offset = divmod(position, self._accumulate) if isinstance(position, int) else (0, 0)
            starts.append(tuple(Position(chunk, offset=offset)))
        origins = [None if isinstance(position, int) else dumps_loadable(position) for position in positions]
        return Cursor(epoch, number, starts, origins=origins).stored()

    def generator_owners(self) -> tuple[object, ...]:
        return (self._stream.open,)

    def has_stream_of(self, other: Source) -> bool:
        return isinstance(other, StreamSource) and other._stream.open == self._stream.open

    def read(self, shard: int) -> ShardData:
        batches, _, following = self._read(shard, self._accumulate)
        if not shard:
            self._reader(0).warn_of_cost(
                self._num_steps, "let open take start, or give the stream state_dict and load_state_dict"
            )
        # A shard may be computed again, after the program has changed its batches in place.
        micro_batches = [with_sample_count(copy_of(batch), None) for batch in batches]
        self._used.add(shard)
        counts = self._count(batches) if self._cursor.counts is None else {}
        next_counts = {}
        if self._stream.counts:
            next_batches = self._reader(shard).peek(self._stream_epoch, following, self._accumulate).elements
            next_counts = self._count(next_batches)
        report = _Report(bool(batches), self._report_position(following, self.num_shards), counts, next_counts)
        return ShardData(micro_batches, digest_of(batches), tuple(report))

    def example(self, shard: int) -> MicroBatch:
        # Reaching the current position of another process's stream could take long.
        self._used.add(shard)
        (batch,) = self._reader(shard).peek(self._stream_epoch, START, count=1).elements
        return with_sample_count(copy_of(batch), None)

    def depends_on_shard(self) -> bool:
        """Return whether the first two shards are known to get other data even with the same random numbers."""
        if not (self._stream.exact and self._position(0).is_exact):
            # Such a stream differs anyway, and reading it again may lose samples.
            return False
        first, second = (digest_of(self._reader(number).read_with_seeds((self._seed, 0))) for number in range(2))
        return first != second

    def advance(self, reports: Sequence[Any], position: BatchPosition) -> tuple[SourceCursor, bool]:
        shards = [_Report(*report) for report in reports]
        if not any(shard.has_batches for shard in shards):
            raise self._empty_error()
        self._release_unused_readers()
        next_counts = add_up(shard.next_counts for shard in shards) if self._stream.counts else None
        return self._advance([shard.following for shard in shards], next_counts)

    def _position_in_epoch(self, at: Cursor, shard: int) -> Any:
        position = Position(*at.positions[shard]) if at.positions else START
        state = at.origins[shard] if at.origins and not position.chunk else position.state
        if state is not None and not position.offset:
            return loads(state)
        if at.origins and at.origins[shard]:
            raise RuntimeError("this stream has no state_dict at its position, because a phase has changed accumulate")
        owner = self._owner(at)
        assert isinstance(owner, StreamSource)
        return position.chunk * owner._accumulate + position.offset

    def _count(self, batches: list[Batch]) -> dict[str, Any]:
        count = self._stream.counts
        if count is None:
            return {}
        return add_up(
            {name: to_transferable(name, value, allow_list=False) for name, value in count(batch).items()}
            for batch in batches
        )

    def _release_unused_readers(self) -> None:
        """Drop the streams of shards that other processes compute, with their threads and buffers, if they can seek."""
        readers = self._owner(self._cursor)._readers
        for number in readers.keys() - self._used:
            if readers[number].seeks and readers[number].is_exact:
                del readers[number]
        self._used = set()

    def _create_reader(self, number: int, num_streams: int) -> Reader:
        open_stream = partial(self._stream.open, number, num_streams)
        opener = Opener(open_stream, (self._seed, number), max_dataset_state_bytes=_UNRESERVED_BYTES // num_streams)
        return Reader(opener, self._accumulate, limit=self._limit, is_exact=self._stream.exact)

    def _check_start(self, reader: Reader) -> None:
        if rehearse(reader, are_elements_batches=True):
            warn(
                f"{reader.opener.name} is not reproducible: it yields other batches each time that it is opened."
                f" {INEXACT}; give its shuffle a seed, or accept this with muster.Stream(..., exact=False)",
                kind="unknowable",
            )
