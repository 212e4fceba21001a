"""Reads a stream at any position, whatever this process has read before."""

import gc
import time
import traceback
from collections.abc import Iterator
from http.client import HTTPException
from itertools import chain, islice
from typing import NamedTuple

from muster._data import libraries
from muster._data.contents import copy_of, digest_of
from muster._data.opener import Opener
from muster._data.samples import single_threaded
from muster._data.skipping import SkipCost, showing_progress
from muster._data.stream import START, Position
from muster._random import seed_for
from muster._types import Sample
from muster._warnings import warn

# The pause before each new attempt after an I/O error.
RETRY_DELAYS_S: tuple[float, ...] = (1, 2, 4, 8, 16, 32, 64)
# The length of an epoch for which the cost of skipping is stated, if the real one is unknown.
_ASSUMED_STEPS = 10_000
# Reading again does not help against these.
_PERMANENT_ERRORS = (FileNotFoundError, PermissionError, IsADirectoryError, NotADirectoryError)


class Portion(NamedTuple):
    """Consecutive elements of a stream. There are none at its end."""

    elements: list[Sample]
    # The digests of the chunks that contain them.
    digest: bytes
    following: Position


class _Chunk(NamedTuple):
    position: Position
    elements: list[Sample]


class Reader:
    """Reads a stream in chunks, each with its own seed. It reads one chunk ahead, to know where an epoch ends.

    Args:
        opener: Opens the stream.
        chunk_size: The number of elements in a chunk.
        limit: The maximum number of elements in an epoch.
        multiple: An epoch's number of elements is rounded down to a multiple of this.
        is_exact: Whether the stream must yield the same data when it is opened again.
        is_repeatable: Whether it is known that iterating does not change the stream.
    """

    def __init__(
        self,
        opener: Opener,
        chunk_size: int,
        *,
        limit: int | None = None,
        multiple: int = 1,
        is_exact: bool = True,
        is_repeatable: bool = False,
    ) -> None:
        self.opener = opener
        self.chunk_size = chunk_size
        self.is_exact = is_exact
        self._skip_cost = SkipCost()
        self._limit = limit
        self._multiple = multiple
        self._is_repeatable = is_repeatable
        self._has_failed_to_seek = self._has_warned_of_cost = False
        self._elements: Iterator[Sample] = iter(())
        # Whether other processes read the open stream ahead, and whether its state leaves out a shuffle buffer.
        self._has_workers = self._omits_buffer = False
        # Whether the stream's state could not be saved at the last chunk.
        self._lacks_state = False
        # The epoch of `_elements`, or None if they cannot be used.
        self._epoch: int | None = None
        self._opened_at = START
        # The number of the chunk that `_elements` yields next.
        self._next_chunk = 0
        # The chunks from the last position on, by number.
        self._chunks: dict[int, _Chunk] = {}
        # The epoch and digest of the first chunk that this process has read from the start of an epoch.
        self._first_chunk: tuple[int, bytes | None] | None = None
        self._origin: bytes | None = None

    @property
    def seeks(self) -> bool:
        """Whether the open stream can reach a position without reading the earlier data."""
        return self.opener.can_seek and self._may_seek and not self._lacks_state

    def set_origin(self, state: bytes | None) -> None:
        """Make the epoch start at a serialized ``state_dict`` of the stream, or with None, where it is opened."""
        if state != self._origin:
            self._origin = state
            self._epoch = self._first_chunk = None

    def read(self, epoch: int, position: Position, count: int) -> Portion:
        """Return the ``count`` elements at a position. The chunks before it are released."""
        self._chunks = {number: chunk for number, chunk in self._chunks.items() if number >= position.chunk}
        return self.peek(epoch, position, count)

    def peek(self, epoch: int, position: Position, count: int) -> Portion:
        """Return the ``count`` elements at a position. After an I/O error, the stream is opened again."""
        if position.is_end:
            return Portion([], b"", position)
        self.is_exact &= position.is_exact
        self._has_failed_to_seek |= not position.may_seek
        delays = iter(RETRY_DELAYS_S)
        while True:
            try:
                self._go_to(epoch, position)
                return self._collect(position, count)
            except Exception as error:
                self._epoch = None
                if not _is_transient(error):
                    raise
                self._wait_to_retry(error, next(delays, None))
            # The workers of the next iterator must not inherit this one, which the error's traceback may keep alive.
            self._elements = iter(())
            gc.collect()

    def read_chunk_anew(self, position: Position) -> list[Sample]:
        """Open the first epoch at a position, and return the chunk that the stream yields there."""
        self._open(0, position)
        return self._next_elements(keep=True)

    def read_with_seeds(self, keys: tuple[int, ...]) -> list[Sample]:
        """Return the first chunk that the stream yields with other seeds. The next read opens it again."""
        own_keys = self.opener.keys
        self.opener.keys = keys
        try:
            return self.read_chunk_anew(START)
        finally:
            self.opener.keys = own_keys
            self._elements = iter(())
            self._epoch = None

    def insert(self, number: int, elements: list[Sample]) -> None:
        """Add elements to the stream, before a chunk that has been read."""
        later = [self._chunks.pop(each).elements for each in range(number, self._next_chunk)]
        self._elements = chain(elements, *later, self._elements)
        self._next_chunk = number

    def stop_seeking(self) -> None:
        """Reach positions by skipping from now on, because the stream's way to seek has yielded other data."""
        self._has_failed_to_seek = True
        way = "start argument" if self.opener.takes_start else "state_dict"
        warn(
            f"the {way} of {self.opener.name} does not restore its position exactly, or the data has changed;"
            " Muster will read and skip all used batches instead",
            kind="speed",
        )

    def warn_of_cost(self, num_steps: int | None, advice: str) -> None:
        """Say once what a failure after that many steps will cost, if the stream can only be skipped."""
        num_steps = num_steps or _ASSUMED_STEPS
        if not (self._has_warned_of_cost or self.seeks) and (cost := self._skip_cost.describe(num_steps)):
            self._has_warned_of_cost = True
            if self._omits_buffer and self.opener.has_state:
                advice = (
                    "its state_dict leaves out its shuffle buffer; muster.Stream(..., exact=False) seeks anyway, but"
                    " a failure then loses the buffered samples"
                )
            warn(
                f"{self.opener.name} cannot seek, so after a failure the job waits while its used data is read again:"
                f" up to {cost} for each stream after {num_steps:,} steps of an epoch; {advice}",
                kind="speed",
            )

    @property
    def _may_seek(self) -> bool:
        # Checking one chunk may not show that a buffer is missing.
        return not (self._has_failed_to_seek or (self._omits_buffer and self.is_exact and self.opener.has_state))

    def _go_to(self, epoch: int, position: Position) -> None:
        """Make the chunk at a position available."""
        number = position.chunk
        is_open = epoch == self._epoch
        if not (is_open and number in self._chunks):
            if not is_open or number < self._next_chunk or (number > self._next_chunk and self.seeks):
                self._reopen(epoch, position)
            self._skip_to(number)
        if position.digest is None or self._chunk(number).position.digest == position.digest:
            return
        if not (self.is_exact or self._chunk(number).elements):
            self._end_with_first_chunk(epoch, number)
        if self.is_exact or not self._chunk(number).elements:
            raise RuntimeError(
                f"{self.opener.name} cannot be resumed: after {number} batches of epoch {epoch + 1}, it does not yield"
                " the same data as before; make it reproducible with a fixed file order and seed, or read it through"
                " muster.Stream(..., exact=False). If the data has changed, start over with --fresh"
            )

    def _end_with_first_chunk(self, epoch: int, number: int) -> None:
        """Fill the step that is due, although a stream that is not exact has turned out shorter this time."""
        self._open(epoch, START)
        first = self._chunk(0)
        self._chunks = {number: _Chunk(first.position._replace(chunk=number), first.elements)}
        self._elements = iter(())
        self._next_chunk = number + 1

    def _reopen(self, epoch: int, position: Position) -> None:
        """Open the stream at a position if it can seek there, and otherwise at its start."""
        if position.chunk and self._may_seek and (position.state is not None or self.seeks or not self._next_chunk):
            if self._try_to_seek(epoch, position):
                return
            if self._may_seek:
                self.stop_seeking()
        self._check_repeatable()
        self._open(epoch, START)

    def _try_to_seek(self, epoch: int, position: Position) -> bool:
        """Open the stream. Returns whether it is at the position, or at its start because it has no way to seek."""
        try:
            self._open(epoch, position)
            if not self._next_chunk:
                return True
            is_expected = position.digest in (None, self._chunk(position.chunk).position.digest)
        except Exception as error:
            if _is_transient(error) or not self.seeks:
                raise
            return False
        return self._may_seek and (is_expected or not self.is_exact)

    def _skip_to(self, number: int) -> None:
        for chunk in showing_progress(range(self._next_chunk, number), self.opener.name):
            # The first chunk is kept, because `_check_repeatable` needs its digest.
            elements = self._chunk(0).elements if chunk == 0 else self._next_elements(keep=False)
            if not elements:
                break
        self._next_chunk = max(self._next_chunk, number)

    def _collect(self, position: Position, count: int) -> Portion:
        elements: list[Sample] = []
        digest = b""
        number = position.chunk
        offset = position.offset
        while len(elements) < count and (chunk := self._chunk(number)).elements:
            taken = chunk.elements[offset : offset + count - len(elements)]
            elements += taken
            digest += chunk.position.digest or b""
            offset += len(taken)
            if offset >= len(chunk.elements):
                number += 1
                offset = 0
        following = self._chunk(number).position
        following = following._replace(offset=offset, is_exact=self.is_exact, may_seek=not self._has_failed_to_seek)
        return Portion(elements, digest, following)

    def _check_repeatable(self) -> None:
        """Raise an error if an iteration has changed the stream, so that a new process would read other data."""
        if self._first_chunk is None or self._is_repeatable or not self.is_exact:
            return
        epoch, digest = self._first_chunk
        self._open(epoch, START)
        if self._chunk(0).position.digest != digest:
            raise RuntimeError(
                f"{self.opener.name} cannot be resumed: it starts differently each time that it is iterated;"
                " it must start over, shuffle only copies of its own lists, and vary its order through"
                " set_epoch(epoch) or the global generators"
            )
        self._is_repeatable = True

    def _open(self, epoch: int, position: Position) -> None:
        def read_first_chunk() -> None:
            self._open(0, START)
            self._next_elements(keep=False)

        self.opener.reset_generators(epoch, read_first_chunk)
        # The workers and the locks of the previous iterator are released first.
        self._elements = iter(())
        start = position.chunk * self.chunk_size
        # A generator runs its first lines with its first element. They must draw the random numbers of the first chunk.
        num_early = 1 if start and self.opener.takes_start and self.is_exact else 0
        state = position.state if position.chunk else self._origin
        self._elements, reached = self.opener.open(epoch, start - num_early, state)
        if self._origin is not None and not self.opener.has_state:
            raise TypeError(
                f"run.start_at got a state for {self.opener.name}, which needs state_dict and load_state_dict for that,"
                " and no start parameter; pass the number of its used micro-batches instead"
            )
        if num_early:
            self._read_seeded(epoch, chunk=0, count=num_early, keep=False)
            reached += num_early
        self._epoch = epoch
        self._next_chunk = reached // self.chunk_size
        self._opened_at = position if reached else START
        self._chunks = {}
        self._omits_buffer = libraries.omits_buffer(self.opener.stream)
        self._has_workers = self.opener.has_workers

    def _chunk(self, number: int) -> _Chunk:
        """Return a chunk that is kept, or read the next one."""
        if number not in self._chunks:
            assert number == self._next_chunk and self._epoch is not None
            state = None
            if number == self._opened_at.chunk:
                # A stream may not apply a loaded state until its next element is read.
                state = self._opened_at.state
            # A trainer's own checkpoint needs the state even if it is not exact.
            elif self.opener.has_state and (self._may_seek or self._has_failed_to_seek):
                state = self.opener.state(verify=number == 1)
                self._lacks_state = state is None
            began = time.monotonic()
            elements = self._next_elements(keep=True)
            self._skip_cost.record(began, is_read_ahead=self._has_workers)
            digest = chunk_digest(elements) if elements else b""
            self._chunks[number] = _Chunk(Position(number, digest, state), elements)
            if not number and self._first_chunk is None:
                self._first_chunk = self._epoch, digest
        return self._chunks[number]

    def _next_elements(self, keep: bool) -> list[Sample]:
        assert self._epoch is not None
        size = self.chunk_size
        if self._limit is not None:
            size = max(0, min(size, self._limit - self._next_chunk * size))
        self._next_chunk += 1
        elements = self._read_seeded(self._epoch, self._next_chunk - 1, size, keep)
        return elements[: len(elements) - len(elements) % self._multiple]

    def _read_seeded(self, epoch: int, chunk: int, count: int, keep: bool) -> list[Sample]:
        seed_for(*self.opener.keys, epoch, chunk)
        with single_threaded(), self.opener.context():
            # A stream may reuse an element's memory for the next one.
            return [copy_of(element) if keep else None for element in islice(self._elements, count)]

    def _wait_to_retry(self, error: Exception, delay_s: float | None) -> None:
        # The error of a loader's worker ends with its type and message.
        cause = "".join(traceback.format_exception_only(error)).strip().rpartition("\n")[2]
        problem = f"cannot read {self.opener.name}: {cause}"
        if delay_s is None:
            raise RuntimeError(
                f"{problem}. It has failed {len(RETRY_DELAYS_S) + 1} times in a row; run the same command to resume"
                " once the data can be read"
            ) from error
        warn(f"{problem}; opening it again in {delay_s:g} s", kind="speed")
        time.sleep(delay_s)


def chunk_digest(elements: list[Sample]) -> bytes:
    """Return the digest that a ``Position`` has for a chunk with elements."""
    return digest_of(elements)[:8]


def _is_transient(error: BaseException | None) -> bool:
    """Return whether an I/O error has caused an exception. Libraries often raise their own type in its place."""
    while error is not None:
        if isinstance(error, OSError | HTTPException):
            return not isinstance(error, _PERMANENT_ERRORS)
        error = error.__cause__ or error.__context__
    return False
