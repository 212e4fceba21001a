"""Rehearses a takeover when a stream starts: another process opens it too, and must find the same data.

That process is a fork from before the first read, so it uses up nothing in this one's memory. It has no access to the
pipes, sockets and file positions of this one. If it still takes samples from a source outside, they are handed back.
"""

import fcntl
import os
import pickle
import signal
import stat
import sys
import time
import warnings
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from multiprocessing import get_context
from multiprocessing.connection import Connection
from typing import Any

from muster._data import libraries
from muster._data.contents import digest_of
from muster._data.prefetch import exit_with_parent
from muster._data.reader import Reader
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
    with closing(_Understudy(reader)) as understudy:
        began = time.monotonic()
        first = reader.read(0, START, reader.chunk_size)
        understudy.timeout_s += _TIMEOUT_FACTOR * (time.monotonic() - began)
        if first.following.is_end or any(map(libraries.is_counted, unwrap_all(reader.opener.stream))):
            return False
        was_exact = reader.is_exact
        try:
            _compare(reader, understudy, first.elements, first.following)
        except _UnreadableError as error:
            if was_exact:
                warn(
                    f"a second process cannot read {reader.opener.name} ({error}), so a failure may end this job; if"
                    " the data can be read only once, use muster.Stream(..., exact=False)",
                    kind="unknowable",
                )
    if not reader.is_exact and not reader.opener.has_state:
        _hand_back(reader, understudy.chunks, are_elements_batches)
    return was_exact and not reader.is_exact


def _compare(reader: Reader, understudy: "_Understudy", first: list[Sample], second: Position) -> None:
    sought = None
    if reader.seeks:
        sought = digest_of(understudy.read(second))
        if sought[:8] == second.digest:
            return
    if reader.is_exact:
        reader.is_exact = digest_of(understudy.read(START)) == digest_of(first)
    if reader.is_exact and sought:
        reader.stop_seeking()
    elif sought == digest_of(first):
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
        yield from (digest_of(_row(element, row, size)) for row in range(size)) if size else [digest_of(element)]


def _row(batch: Any, row: int, size: int) -> object:
    """Return the part of a batch that belongs to one sample."""
    if getattr(batch, "shape", ())[:1] == (size,):
        return batch[row]
    fields = list(batch.values()) if isinstance(batch, Mapping) else batch
    if not isinstance(fields, list | tuple):
        return batch
    is_column = len(fields) == size and all(isinstance(field, str | bytes) for field in fields)
    return fields[row] if is_column else [_row(field, row, size) for field in fields]


class _Understudy:
    """A forked process that reads a chunk of the stream on request."""

    def __init__(self, reader: Reader) -> None:
        self.timeout_s = _MIN_TIMEOUT_S
        self.chunks: list[list[Sample]] = []
        context = get_context("fork")
        self._connection, child_end = context.Pipe()
        # It is no daemon, because those cannot start the workers of a loader.
        self._process = context.Process(target=_serve, args=(reader, child_end, os.getpid(), _file_positions()))
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*is multi-threaded", DeprecationWarning)
            self._process.start()
        child_end.close()

    def read(self, position: Position) -> list[Sample]:
        """Return the chunk that the process finds at a position of the first epoch."""
        try:
            self._connection.send(position)
            if not self._connection.poll(self.timeout_s):
                raise _UnreadableError(f"it got no batch within {self.timeout_s:.0f} s")
            chunk = pickle.loads(self._connection.recv_bytes())
        except (EOFError, OSError):
            raise _UnreadableError("it crashed") from None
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


def _serve(reader: Reader, connection: Connection, parent: int, positions: dict[int, int]) -> None:
    os.setpgid(0, 0)
    if not exit_with_parent(parent):
        return
    _isolate_files(positions, keep=connection.fileno())
    sys.addaudithook(_refuse_pipes)
    while True:
        position = connection.recv()
        try:
            reply = pickle.dumps(reader.read_chunk_anew(position))
        except Exception as error:
            reply = pickle.dumps(f"{type(error).__name__}: {error}".partition("\n")[0])
        connection.send_bytes(reply)


def _open_descriptors() -> Iterator[tuple[int, int]]:
    """Yield each open file descriptor with its mode."""
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):
            yield descriptor, os.fstat(descriptor).st_mode


def _file_positions() -> dict[int, int]:
    """Return the position in each regular file that is open for reading."""
    positions = {}
    for descriptor, mode in _open_descriptors():
        with suppress(OSError):
            if stat.S_ISREG(mode) and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY:
                positions[descriptor] = os.lseek(descriptor, 0, os.SEEK_CUR)
    return positions


def _isolate_files(positions: dict[int, int], keep: int) -> None:
    """Give this process its own position in the files that it may read, and disconnect it from all others."""
    descriptors = list(_open_descriptors())
    nothing = os.open(os.devnull, os.O_RDWR)
    for descriptor, mode in descriptors:
        if descriptor in positions and descriptor > 2:
            own = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY)
            os.lseek(own, positions[descriptor], os.SEEK_SET)
            os.dup2(own, descriptor)
            os.close(own)
        elif descriptor != keep and (descriptor <= 2 or not (stat.S_ISCHR(mode) or stat.S_ISDIR(mode))):
            os.dup2(nothing, descriptor)


def _refuse_pipes(event: str, arguments: tuple[Any, ...]) -> None:
    path = arguments[0] if event == "open" else None
    if isinstance(path, str | bytes | os.PathLike) and os.path.exists(path) and stat.S_ISFIFO(os.stat(path).st_mode):
        raise RuntimeError(f"{os.fsdecode(path)} is a pipe")
