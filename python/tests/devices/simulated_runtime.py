"""The streams, events and pinned memory of ``simulated_device``, with the interface of ``torch.cuda``."""

import threading
import time
from collections import Counter
from contextlib import contextmanager
from types import SimpleNamespace

# "bytes" were copied in either direction. Of those to the host, "awaited bytes" took the default stream, and
# "overlapped bytes" another. "waits" counts the waits for a value on the device, and "pins" the pinned ranges.
counters = Counter()

_thread = threading.local()
_pinned_ranges = {}


class Stream:
    """A queue of the device. Operations compute their values at once, so only :meth:`launch` keeps it busy."""

    # FSDP passes these to an operator that ignores them.
    stream_id = device_index = device_type = 0

    def __init__(self, priority=0):
        self._busy_until = 0.0
        self._copies = []

    def launch(self, seconds):
        """Queue a kernel of this duration, without waiting for it."""
        self._busy_until = self.completion_time() + seconds

    def copy_later(self, target, values):
        """Queue a copy to pinned memory. As with CUDA, the host cannot rely on the values before it has waited."""
        self._copies.append((target, values.clone()))

    def deliver_copies(self):
        while self._copies:
            target, values = self._copies.pop(0)
            target.copy_(values)

    def completion_time(self):
        return max(self._busy_until, time.monotonic())

    def synchronize(self):
        self.deliver_copies()
        _sleep_until(self._busy_until)

    def record_event(self):
        event = Event()
        event.record(self)
        return event

    def wait_event(self, event):
        self._busy_until = max(self._busy_until, event.time)

    def wait_stream(self, other):
        self.wait_event(other.record_event())


class Event:
    """A ``torch.cuda.Event``."""

    def __init__(self, enable_timing=False):
        self._has_timing = enable_timing

    def record(self, stream=None):
        self._stream = stream or current_stream()
        self.time = self._stream.completion_time()

    def query(self):
        return self.time <= time.monotonic()

    def synchronize(self):
        counters["waits"] += 1
        self._stream.deliver_copies()
        _sleep_until(self.time)

    def elapsed_time(self, end):
        if not all(event._has_timing and event.query() for event in (self, end)):
            raise RuntimeError("both events must have timing enabled, and be completed")
        return (end.time - self.time) * 1000


# The default stream.
stream = Stream()


def current_stream(device=None):
    return getattr(_thread, "stream", stream)


def is_pinned(tensor):
    start = tensor.data_ptr()
    return any(first <= start and start + tensor.nbytes <= end for first, end in _pinned_ranges.items())


def install(module):
    module.Event = Event
    module.Stream = Stream
    module.current_stream = current_stream
    module.stream = _using_stream
    module.set_device = lambda device: None
    module.cudart = lambda: SimpleNamespace(cudaHostRegister=_pin, cudaHostUnregister=_pinned_ranges.pop)


@contextmanager
def _using_stream(other):
    previous = current_stream()
    _thread.stream = other
    try:
        yield
    finally:
        _thread.stream = previous


def _pin(address, length, flags):
    assert address not in _pinned_ranges, "memory was unmapped while it was pinned"
    _pinned_ranges[address] = address + length
    counters["pins"] += 1
    return 0


def _sleep_until(deadline):
    while (seconds := deadline - time.monotonic()) > 0:
        time.sleep(seconds)
