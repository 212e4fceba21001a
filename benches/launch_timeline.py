"""Calculates a step's time on H100s from one process's launches. Nothing here is measured on a GPU."""

from collections.abc import Iterable
from typing import Literal, NamedTuple

from reduction_model import CALL_S, FLOPS, LATENCY_S, LAUNCH_S, MEMORY_RATE, NETWORK_RATE

# A "reduction" is a kernel of Muster's all-reduce, and a "transfer" goes to another machine. The host waits for the
# GPU in a "wait", and an "update" needs all earlier transfers.
Kind = Literal["kernel", "reduction", "transfer", "wait", "update"]


class Launch(NamedTuple):
    """An operation that the host queues. ``host_s`` is its thread's CPU time since the previous one."""

    kind: Kind
    name: str
    host_s: float = 0.0
    num_bytes: int = 0
    num_operations: int = 0

    @property
    def kernel_s(self) -> float:
        return max(self.num_operations / FLOPS, self.num_bytes / MEMORY_RATE)


class Timeline:
    """The times at which the host, the GPU and its network link finish the launches so far.

    Kernels never run concurrently, so those of an all-reduce delay the backward pass in full. Without
    ``counts_host``, launches are free, as in a CUDA graph.
    """

    def __init__(self, counts_host: bool) -> None:
        self._counts_host = counts_host
        self._host_s = 0.0
        self._device_s = 0.0
        self._link_s = 0.0

    def run(self, launches: Iterable[Launch]) -> float:
        """Return the time by which some launches delay the GPU's last kernel."""
        start_s = self._device_s
        for launch in launches:
            self._add(launch)
        return self._device_s - start_s

    def _add(self, launch: Launch) -> None:
        if self._counts_host:
            self._host_s += launch.host_s + (CALL_S if launch.kind == "transfer" else LAUNCH_S)
        ready_s = max(self._host_s, self._device_s)
        match launch.kind:
            case "kernel":
                self._device_s = ready_s + launch.kernel_s
            case "reduction":
                self._device_s = ready_s + launch.kernel_s
                self._link_s = max(self._link_s, ready_s) + launch.kernel_s
            case "transfer":
                self._link_s = max(self._link_s, ready_s) + LATENCY_S + launch.num_bytes / NETWORK_RATE
            case "wait":
                self._host_s = max(ready_s, self._link_s)
            case "update":
                self._device_s = max(self._device_s, self._link_s)
