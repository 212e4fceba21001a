"""PyTorch's NCCL backend, used according to NCCL's rules for fault tolerance.

- An abort is safe only if the communicator is non-blocking, and no other thread is in a call to it.
- An abort ends the kernels at once, but may return only after the machine's other ranks have aborted or exited.
- An aborted kernel stops copying, but still signals its peers. They then complete with invalid data.
- NCCL allocates its buffers outside PyTorch's cache, when it first uses a peer.
- A network error raises no exception. The operation never completes, and only the error state shows why.

In PyTorch 2.16, ``ProcessGroupNCCL`` is an alias of another implementation, ``ProcessGroupNCCL2``.
"""

import math
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from muster._internals import distributed
from muster._warnings import warn

CONNECT_TIMEOUT = timedelta(seconds=120)

_POLL_INTERVAL_S = 0.1
# The time that an abort waits for a call to return. After 10 s, the job continues without the program if it can.
_CALL_TIMEOUT_S = 5.0
# The time that the abort then has to interrupt it. In PyTorch 2.16, it cannot: it waits for the call's mutex.
_INTERRUPT_TIMEOUT_S = 2.0
# The time that a new communicator, or the program's exit, waits for earlier ones to be freed.
_FREE_TIMEOUT_S = 5.0
# A call blocks while NCCL's work queue is full, and the queue does not drain after a peer has failed.
_MAX_IN_FLIGHT = 8
# Each channel occupies a multiprocessor while it waits, and takes 12 MiB for each peer on NVLink. NCCL would use 32.
MAX_CHANNELS = 8
# With less free memory than this, a failure to connect may well be for lack of it.
_LOW_MEMORY_BYTES = 1 << 30

# These keep NCCL's watchdog threads from ending the process, and its waits from blocking the host. After an error, the
# watchdog would also hold a lock for a minute while it waits for a debug dump.
_VARIABLES = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0",
}

# The threads of the communicators that have been aborted, but not yet freed.
_aborting: set[threading.Thread] = set()


class Communicator:
    """A ``ProcessGroupNCCL``, and the thread that polls its error state and aborts it."""

    def __init__(
        self,
        device: torch.device,
        store: "dist.Store",
        rank: int,
        size: int,
        timeout: timedelta,
        on_error: Callable[[str], None],
        max_channels: int | None = MAX_CHANNELS,
    ) -> None:
        """``on_error`` receives the description of an asynchronous error, and must call :meth:`abort`."""
        # Freeing a communicator synchronizes the device, and returns memory that this one may need.
        wait_for_aborts()
        if device.type == "cuda":
            torch.cuda.set_device(device)
            # PyTorch's cache may fill the GPU. Emptying it waits for all kernels, which a pending abort may not end.
            if not _aborting:
                torch.cuda.empty_cache()
        self._backend = create_backend(device, store, rank, size, timeout, max_channels)
        self._timeout = timeout
        self._device = device
        self._rank = rank
        self._call_lock = threading.Lock()
        self._is_aborted = threading.Event()
        self._aborted_at = math.inf
        self._is_connected = False
        self._in_flight: deque[torch.cuda.Event] = deque()
        # Only the thread keeps `on_error`. In a cycle, the backend could be destroyed by a forked process's collector.
        self._thread = threading.Thread(target=self._watch, args=(on_error,), name="muster-nccl", daemon=True)
        self._thread.start()

    def run(self, name: str, *arguments: Any) -> None:
        """Queue the backend's collective ``name`` on the current stream."""
        self._call(partial(getattr(self._backend, name), *arguments))

    def transfer(self, receives: Mapping[int, Tensor], sends: Mapping[int, Tensor]) -> None:
        """Queue one operation that receives from some peers, and sends to some."""
        if receives or sends:
            self._call(partial(distributed.transfer_together, self._backend, receives, sends))

    def abort(self) -> None:
        """Refuse further calls, and end the queued operations in the background. Call this only once."""
        _aborting.add(self._thread)
        self._aborted_at = time.monotonic()
        self._is_aborted.set()

    def is_stuck(self) -> bool:
        """Return whether a call has outlasted the abort. Its stream may then never complete its work."""
        is_overdue = time.monotonic() > self._aborted_at + _CALL_TIMEOUT_S + _INTERRUPT_TIMEOUT_S
        return is_overdue and self._call_lock.locked()

    def _call(self, start: Callable[[], "dist.Work"]) -> None:
        """Start an operation. The first one connects to the peers."""
        if len(self._in_flight) == _MAX_IN_FLIGHT:
            self._in_flight.popleft().synchronize()
        with self._call_lock:
            if self._is_aborted.is_set():
                raise RuntimeError("the communicator was aborted")
            work = start() if self._is_connected else self._connect(start)
        work.wait()
        if (event := _record_event(self._device)) is not None:
            self._in_flight.append(event)

    def _connect(self, start: Callable[[], "dist.Work"]) -> "dist.Work":
        free_bytes = torch.cuda.mem_get_info(self._device)[0] if self._device.type == "cuda" else math.inf
        try:
            work = start()
        except RuntimeError as error:
            if free_bytes >= _LOW_MEMORY_BYTES:
                raise
            reason = (
                f"NCCL could not connect, and the GPU of rank {self._rank} had only {free_bytes / 2**20:.0f} MiB free"
            )
            warn(f"{reason}; leave about 1 GiB for NCCL's buffers", kind="service")
            raise RuntimeError(f"{reason}: {error}") from None
        if _is_nccl2():
            self._backend.set_timeout(self._timeout)
        self._is_connected = True
        return work

    def _watch(self, on_error: Callable[[str], None]) -> None:
        # An abort selects the caller's device when it ends. A new thread has GPU 0, and would create a context there.
        if self._device.type == "cuda":
            torch.cuda.set_device(self._device)
        # Older versions of PyTorch do not expose the error state.
        get_error = getattr(self._backend, "get_error", None)
        while not self._is_aborted.wait(_POLL_INTERVAL_S):
            if get_error is not None and (error := get_error().name) != "SUCCESS":
                reason = f"NCCL reported {error} on rank {self._rank} ({socket.gethostname()})"
                warn(f"{reason}; set NCCL_DEBUG=WARN to see the cause", kind="service")
                on_error(reason)
        # The program does not wait for the first call, which has its own time limit. Interrupting a later one is a
        # last resort: the program would otherwise stay stuck.
        if self._call_lock.acquire(timeout=_CALL_TIMEOUT_S if self._is_connected else -1):
            self._call_lock.release()
        try:
            self._backend.abort()
        finally:
            _aborting.discard(self._thread)


def create_backend(
    device: torch.device, store: "dist.Store", rank: int, size: int, timeout: timedelta, max_channels: int | None
) -> Any:
    """Return a non-blocking backend whose first call connects within ``CONNECT_TIMEOUT``.

    NCCL2 has one time limit for connecting and for operations, so the caller must set ``timeout`` after that call.
    """
    backend_type: Any = dist.ProcessGroupNCCL
    options = backend_type.Options()
    options.config.blocking = 0
    options.is_high_priority_stream = True
    if max_channels is not None:
        options.config.max_ctas = max_channels
    if not _is_nccl2():
        distributed.set_timeout(options, timeout)
        return backend_type(store, rank, size, options)
    distributed.set_timeout(options, CONNECT_TIMEOUT)
    # `wait_for_aborts` would not know of a communicator that is still connecting in the constructor.
    if hasattr(options, "lazy_init"):
        options.lazy_init = True
    # Without `device_id`, NCCL2 derives a GPU from the rank, and ignores the current device.
    return backend_type(store, rank, size, options, device_id=device)


def set_variables() -> None:
    """Set the environment variables that a communicator needs."""
    os.environ.update(_VARIABLES)
    os.environ.setdefault("TORCH_NCCL_NONBLOCKING_TIMEOUT", str(CONNECT_TIMEOUT.seconds))


def wait_for_aborts(extra_s: float = 0.0) -> None:
    """Wait for a limited time until the aborted communicators have been freed."""
    deadline = time.monotonic() + _FREE_TIMEOUT_S + extra_s
    for thread in _aborting.copy():
        thread.join(max(0.0, deadline - time.monotonic()))


def _is_nccl2() -> bool:
    return dist.ProcessGroupNCCL is getattr(dist, "ProcessGroupNCCL2", None)


def _record_event(device: torch.device) -> "torch.cuda.Event | None":
    if device.type != "cuda":
        return None
    # A thread sleeps while it waits for a blocking event, instead of spinning.
    return torch.cuda.current_stream(device.index).record_event(torch.cuda.Event(blocking=True))
