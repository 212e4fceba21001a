"""Timestamps in a device's queue. Kernels run after their launch has returned, so the host's clock cannot time them."""

import time
from typing import Any, Protocol

import torch


class Timestamp(Protocol):
    """The methods of a recorded ``torch.cuda.Event``."""

    def query(self) -> bool:
        """Return whether the device has reached this point, without waiting."""

    def synchronize(self) -> None:
        """Wait until the device has reached this point."""

    def elapsed_time(self, end: Any) -> float:
        """Return the milliseconds until ``end``. The device must have reached both points."""


def record_timestamp(device: torch.device) -> Timestamp:
    """Mark the time at which ``device`` completes the work that is now queued on its current stream."""
    if device.type == "cpu":
        return _HostTimestamp()
    backend = getattr(torch, device.type)
    event = backend.Event(enable_timing=True)
    event.record(backend.current_stream(device))
    return event


class ShardTimer:
    """Measures the time that a device takes for each shard. On a CPU, the rank's own clock does that."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._start: Timestamp | None = None
        self._spans: list[tuple[Timestamp, Timestamp]] = []

    def start(self) -> None:
        """Mark the start of a shard, before its data is read."""
        if self._device.type != "cpu":
            self._start = record_timestamp(self._device)

    def stop(self) -> None:
        """Mark the end of the shard."""
        if self._start is not None:
            self._spans.append((self._start, record_timestamp(self._device)))

    def take_metrics(self) -> dict[str, float]:
        """Return the mean time of the shards that the device has completed since the last call. Never waits."""
        spans = self._spans
        self._spans = []
        times = [start.elapsed_time(end) for start, end in spans if start.query() and end.query()]
        return {"shard_ms": sum(times) / len(times)} if times else {}


class _HostTimestamp:
    def __init__(self) -> None:
        self._seconds = time.perf_counter()

    def query(self) -> bool:
        return True

    def synchronize(self) -> None:
        pass

    def elapsed_time(self, end: "_HostTimestamp") -> float:
        return (end._seconds - self._seconds) * 1000
