"""Background processes that prefetch batches, so that a slow dataset does not stall training.

The program does not know in advance which shards Muster will assign to it. They are almost always the same as in the
previous step, so the readers prefetch those.
"""

import atexit
import ctypes
import os
import signal
import struct
import sys
import threading
import traceback
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from multiprocessing import get_context
from queue import SimpleQueue
from socket import SHUT_RDWR, socket, socketpair
from typing import Any, Protocol

import torch

from muster._data.transfer import Message, receive, receive_exactly
from muster._host.signals import STOP_SIGNALS, install_noop_handler
from muster._tensors.memory import reuse_freed_memory
from muster._warnings import warn

# The step and shard that identify a batch.
BatchKey = tuple[int, int]
_KEY = struct.Struct("<qq")

# A function that returns a batch and the reader's error message, or the error that prevented receiving them.
_Arrival = Callable[[], Any] | Exception

# The number of batches queued per reader, so that it does not have to wait for the main process.
_PREFETCH_DEPTH = 2

# A batch that crashes this many readers in a row is not retried.
_MAX_CRASHES = 3

_PR_SET_PDEATHSIG = 1


class Shards(Protocol):
    """Data that can be read by step and shard."""

    def read(self, step: int, shard: int, num_shards: int, /) -> Any: ...

    def indices(self, step: int, shard: int, num_shards: int, /) -> list[Any]: ...


class _Reader:
    """A process that reads batches in the order they are requested, and a thread that puts them in ``arrivals``."""

    def __init__(
        self, initialize: Callable[[], None] | None, arrivals: "SimpleQueue[tuple[_Reader, _Arrival]]", gpu: int | None
    ) -> None:
        """Batches are pinned if ``gpu`` is given."""
        self._initialize = initialize
        self._arrivals = arrivals
        self._gpu = gpu
        # The batches that were requested, but have not been collected.
        self.keys: deque[BatchKey] = deque()
        # Crashes since the last batch was received from this reader.
        self.num_crashes = 0

    def start(self, samples: Shards, num_shards: int, inherited: Sequence[socket]) -> None:
        self.connection, child_end = socketpair()
        for end in (self.connection, child_end):
            # The program may have set a default timeout.
            end.settimeout(None)
        arguments = samples, num_shards, child_end, os.getpid(), [*inherited, self.connection], self._initialize
        # Fork, because spawning would import the script and rerun its training loop.
        self.process = get_context("fork").Process(target=_serve, args=arguments, daemon=True)
        with warnings.catch_warnings():
            # Python warns about any other thread, such as that of a progress bar. A DataLoader forks in the same way.
            warnings.filterwarnings("ignore", ".*is multi-threaded", DeprecationWarning)
            self.process.start()
        child_end.close()
        self._expected = threading.Semaphore(0)
        self._thread = threading.Thread(target=self._receive_batches, name="muster-prefetch", daemon=True)
        self._thread.start()
        for key in self.keys:
            self._send(key)

    def request(self, key: BatchKey) -> None:
        self.keys.append(key)
        self._send(key)

    def _send(self, key: BatchKey) -> None:
        # If the reader has exited, the thread reports that, and its replacement gets the request again.
        with suppress(OSError):
            self.connection.sendall(_KEY.pack(*key))
        self._expected.release()

    def _receive_batches(self) -> None:
        try:
            if self._gpu is not None:
                # Pinning would otherwise create a context on the first GPU.
                torch.cuda.set_device(self._gpu)
            while self._expected.acquire():
                self._arrivals.put((self, receive(self.connection, pin_memory=self._gpu is not None)))
        except Exception as error:
            self._arrivals.put((self, error))

    def stop(self) -> int | None:
        """Kill the process and return its exit code."""
        self.process.kill()
        self.process.join()
        # A child of the reader may still hold the other end.
        with suppress(OSError):
            self.connection.shutdown(SHUT_RDWR)
        self._expected.release()
        # The garbage collector can close an abandoned loop on any thread.
        if self._thread is not threading.current_thread():
            self._thread.join()
        self.connection.close()
        return self.process.exitcode


def exit_with_parent(parent: int) -> bool:
    """Have this process killed when its parent ends, even while it reads a sample. Returns False if that has ended."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    return os.getppid() == parent


def _serve(
    samples: Shards,
    num_shards: int,
    connection: socket,
    parent: int,
    inherited: Sequence[socket],
    initialize: Callable[[], None] | None,
) -> None:
    """Serve batch requests until the parent process exits."""
    if not exit_with_parent(parent):
        return
    # Leave the stop signals to the parent, and do not run the handlers inherited from it.
    for number in STOP_SIGNALS:
        install_noop_handler(number)
    for other_connection in inherited:
        other_connection.close()
    torch.set_num_threads(1)
    reuse_freed_memory()
    while True:
        try:
            step, shard = _KEY.unpack(receive_exactly(connection, _KEY.size))
        except EOFError:
            return
        try:
            if initialize:
                initialize()
                initialize = None
            reply = Message((samples.read(step, shard, num_shards), None))
        except Exception as error:
            reply = Message((None, f"{error}\n\nIn the prefetch process:\n{traceback.format_exc()}"))
        reply.send(connection)


class Prefetcher:
    """A pool of reader processes that load the requested batch and prefetch the likely next ones."""

    def __init__(
        self,
        samples: Shards,
        num_readers: int,
        num_shards: int,
        total_steps: int,
        sockets: Sequence[socket],
        initialize: Callable[[int, int], None] | None = None,
        pin_memory: bool = False,
    ) -> None:
        """Each reader first calls ``initialize`` with its number and the number of readers."""
        self._samples = samples
        self._num_shards = num_shards
        self._total_steps = total_steps
        self._sockets = sockets
        self._readers: list[_Reader] = []
        self._ready: dict[BatchKey, Callable[[], Any]] = {}
        self._arrivals: SimpleQueue[tuple[_Reader, _Arrival]] = SimpleQueue()
        gpu = torch.cuda.current_device() if pin_memory and torch.cuda.is_initialized() else None
        self._step = 0
        self._shards: list[int] = []
        self._previous_shards: list[int] = []
        # Kill the readers at exit. They ignore the SIGTERM from `multiprocessing`, which would then wait forever.
        atexit.register(self.close)
        for number in range(num_readers):
            reader = _Reader(partial(initialize, number, num_readers) if initialize else None, self._arrivals, gpu)
            self._start(reader)
            self._readers.append(reader)

    def _start(self, reader: _Reader) -> None:
        others = [other.connection for other in self._readers if other is not reader]
        reader.start(self._samples, self._num_shards, [*self._sockets, *others])

    def read(self, step: int, shard: int) -> Any:
        """Return the batch for a shard of a step."""
        key = (step, shard)
        wanted = [key, *islice(self._predict_next(step, shard), _PREFETCH_DEPTH * len(self._readers))]
        self._ready = {each: batch for each, batch in self._ready.items() if each in wanted}
        known = {*self._ready, *(queued for reader in self._readers for queued in reader.keys)}
        for candidate in wanted:
            reader = min(self._readers, key=lambda reader: len(reader.keys))
            # Always queue the requested batch, even if every reader is busy with a wrong prediction.
            if candidate not in known and (candidate == key or len(reader.keys) < _PREFETCH_DEPTH):
                reader.request(candidate)
        while key not in self._ready or not self._arrivals.empty():
            self._collect(*self._arrivals.get())
        batch, error = self._ready.pop(key)()
        if error is not None:
            raise RuntimeError(error)
        return batch

    def _predict_next(self, step: int, shard: int) -> Iterator[BatchKey]:
        """Record this request and yield the batches that are likely to be requested next."""
        if step != self._step:
            self._previous_shards = self._shards
            self._shards = []
            self._step = step
        elif shard in self._shards:
            # The step is restarting with state restored from elsewhere.
            self._shards = []
        self._shards.append(shard)
        shards = self._previous_shards
        if shard not in shards:
            shards = list(range(min(self._shards), self._num_shards))
        yield from ((step, later) for later in shards[shards.index(shard) + 1 :])
        yield from ((later, later_shard) for later in range(step + 1, self._total_steps) for later_shard in shards)

    def _collect(self, reader: _Reader, arrival: _Arrival) -> None:
        if isinstance(arrival, EOFError | ConnectionError):
            self._replace(reader)
        elif isinstance(arrival, Exception):
            raise arrival
        else:
            self._ready[reader.keys.popleft()] = arrival
            reader.num_crashes = 0

    def _replace(self, reader: _Reader) -> None:
        """Restart a reader that has crashed."""
        exit_code = reader.stop()
        cause = f"signal {-exit_code}" if exit_code is not None and exit_code < 0 else f"exit code {exit_code}"
        indices = self._samples.indices(*reader.keys[0], self._num_shards)
        reader.num_crashes += 1
        if reader.num_crashes == _MAX_CRASHES:
            raise RuntimeError(
                f"the process reading samples {indices} crashed {_MAX_CRASHES} times in a row, last with {cause};"
                " signal 9 usually means out of memory: lower num_workers, or set it to 0 to read in the main process"
            )
        warn(f"the process reading samples {indices} crashed with {cause}; restarting", kind="speed")
        self._start(reader)

    def close(self) -> None:
        """Stop all reader processes."""
        atexit.unregister(self.close)
        for reader in self._readers:
            reader.stop()
        # The queue and the readers refer to each other, which would delay freeing the batches.
        while not self._arrivals.empty():
            self._arrivals.get()
