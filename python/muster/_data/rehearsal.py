"""Rehearses a takeover when a stream starts: another process opens it too, and must find the same data.

That process is a fork from before the first read, so it uses up nothing in this one's memory. It cannot change files,
or use this one's pipes and sockets. If it still takes samples from a source outside, they are handed back.
"""

import os
import pickle
import signal
import time
import warnings
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from multiprocessing import get_context
from multiprocessing.connection import Connection
from typing import Any

from muster._data import libraries
from muster._data.contents import digest_of
from muster._data.isolation import Isolation
from muster._data.prefetch import exit_with_parent
from muster._data.reader import Reader, chunk_digest
from muster._data.samples import count_samples, unwrap_all
from muster._data.stream import START, Position
from muster._types import Sample
from muster._warnings import Refusal, refusal_error, warn

# The other process may take this long, plus a multiple of the time that this one took.
_MIN_TIMEOUT_S = 20.0
_TIMEOUT_FACTOR = 3
# The limits of the search for the other process's samples in this one's stream.
_MAX_SEARCHED_SAMPLES = 2048
_MAX_SEARCHED_CHUNKS = 64
_MAX_SEARCH_S = 2.0


class _UnreadableError(Exception):
    """The other process has read nothing."""


def rehearse(reader: Reader, are_elements_batches: bool) -> bool:
    """Read the start of a stream, and adjust the reader to it. Returns whether it has turned out not to be exact."""
    with closing(_Fork(reader)) as fork:
        began = time.monotonic()
        first = reader.read(0, START, reader.chunk_size)
        fork.timeout_s += _TIMEOUT_FACTOR * (time.monotonic() - began)
        if first.following.is_end or any(map(libraries.is_counted, unwrap_all(reader.opener.stream))):
            return False
        was_exact = reader.is_exact
        try:
            if _seeks_exactly(reader, fork, first.following):
                return False
            _diagnose(reader, fork, first.elements)
        except _UnreadableError as error:
            if was_exact and not _loads_state_exactly(reader, first.following):
                warn(
                    f"cannot check in a second process whether {reader.opener.name} is reproducible ({error}); if it is"
                    " not, a failure ends this job, unless you use muster.Stream(..., exact=False)",
                    kind="unknowable",
                )
    if not reader.is_exact:
        _hand_back(reader, fork.chunks, are_elements_batches)
    return was_exact and not reader.is_exact


def _seeks_exactly(reader: Reader, fork: "_Fork", second: Position) -> bool:
    if not reader.seeks:
        return False
    with suppress(_UnreadableError):
        return chunk_digest(fork.read(second)) == second.digest
    return False


def _loads_state_exactly(reader: Reader, second: Position) -> bool:
    """Rehearse in this process, as a loader that pins its memory needs once CUDA is in use."""
    return reader.opener.has_state and reader.seeks and chunk_digest(reader.read_chunk_anew(second)) == second.digest


def _diagnose(reader: Reader, fork: "_Fork", first: list[Sample]) -> None:
    """Find out why seeking has not led to the second chunk: the stream is not exact, or it cannot seek."""
    starts_over = digest_of(first) in map(digest_of, fork.chunks)
    if reader.is_exact:
        reader.is_exact = digest_of(fork.read(START)) == digest_of(first)
    if reader.is_exact and reader.seeks:
        reader.stop_seeking()
    elif starts_over:
        way = "ignores its start argument" if reader.opener.takes_start else "is not moved by its load_state_dict"
        raise refusal_error(
            f"{reader.opener.name} {way}, so it would start over after a failure, and repeat its data; make it continue"
            " at that position, or remove exact=False",
            Refusal,
        )


def _hand_back(reader: Reader, chunks: list[list[Sample]], are_elements_batches: bool) -> None:
    """Add the other process's chunks to the stream, unless some of their samples show that it has them too."""
    taken = [element for chunk in chunks for element in chunk]
    wanted = set(_sample_digests(taken, are_elements_batches))
    deadline = time.monotonic() + _MAX_SEARCH_S
    position = START
    num_searched = 0
    while wanted and not position.is_end and position.chunk < _MAX_SEARCHED_CHUNKS:
        portion = reader.peek(0, position, reader.chunk_size)
        found = list(_sample_digests(portion.elements, are_elements_batches))
        if wanted.intersection(found):
            return
        position = portion.following
        num_searched += len(found)
        if num_searched >= _MAX_SEARCHED_SAMPLES or time.monotonic() > deadline:
            break
    # This process had read two chunks before the other one began.
    reader.insert(2, taken)


def _sample_digests(elements: list[Sample], are_batches: bool) -> Iterator[bytes]:
    for element in elements:
        size = count_samples(element) if are_batches else None
        if size:
            yield from (digest_of(_row(element, row, size)) for row in range(size))
        else:
            yield digest_of(element)


def _row(batch: Any, row: int, size: int) -> object:
    """Return the part of a batch that belongs to one sample."""
    if getattr(batch, "shape", ())[:1] == (size,):
        return batch[row]
    fields = list(batch.values()) if isinstance(batch, Mapping) else batch
    if not isinstance(fields, list | tuple):
        return batch
    is_column = len(fields) == size and all(isinstance(field, str | bytes) for field in fields)
    return fields[row] if is_column else [_row(field, row, size) for field in fields]


class _Fork:
    """A forked process that reads a chunk of the stream on request."""

    def __init__(self, reader: Reader) -> None:
        self.timeout_s = _MIN_TIMEOUT_S
        self.chunks: list[list[Sample]] = []
        context = get_context("fork")
        self._connection, child_end = context.Pipe()
        # It is no daemon, because those cannot start the workers of a loader.
        self._process = context.Process(target=_serve, args=(reader, child_end, os.getpid(), Isolation()))
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*is multi-threaded", DeprecationWarning)
            self._process.start()
        child_end.close()

    def read(self, position: Position) -> list[Sample]:
        """Return the chunk that the process finds at a position of the first epoch."""
        try:
            self._connection.send(position)
            if not self._connection.poll(self.timeout_s):
                # A late reply must not answer another request.
                self._process.kill()
                raise _UnreadableError(f"it got no batch within {self.timeout_s:.0f} s")
            chunk = pickle.loads(self._connection.recv_bytes())
        except (EOFError, OSError):
            raise _UnreadableError("it did not answer") from None
        # A string describes an error.
        if isinstance(chunk, str) or not (chunk or position.chunk):
            raise _UnreadableError(chunk or "it got no batch")
        self.chunks.append(chunk)
        return chunk

    def close(self) -> None:
        assert self._process.pid
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.kill()
        self._process.join()
        self._connection.close()


def _serve(reader: Reader, connection: Connection, parent: int, isolation: Isolation) -> None:
    os.setpgid(0, 0)
    if not exit_with_parent(parent):
        return
    isolation.enter(keep=connection.fileno())
    while True:
        position = connection.recv()
        try:
            chunk = reader.read_chunk_anew(position)
            reply = pickle.dumps(isolation.refused or chunk)
        except Exception as error:
            reply = pickle.dumps(isolation.refused or f"{type(error).__name__}: {error}".partition("\n")[0])
        connection.send_bytes(reply)
