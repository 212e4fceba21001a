"""Decides whether further gradients fit on a GPU. See ADR 71.

They are the partial sums of a rank that stands in for others, and the copy that an overlap may need.
"""

import torch

from muster._checks.warnings import Warnings

# The share of a GPU that must remain free, because a later batch may need more memory than any so far.
_MIN_FREE_FRACTION = 0.25
# An overlap needs its memory only once the activations are being freed, so a larger batch adds little to that.
_MIN_FREE_FRACTION_FOR_OVERLAP = 0.15
# A further sum must fit together with two more vectors, such as Adam's moments before its first step.
_NUM_RESERVED_VECTORS = 3


class Offloading:
    """The policy of one process. ``sum_bytes`` is the size of one float32 gradient."""

    def __init__(self, device: torch.device, sum_bytes: int, warnings: Warnings) -> None:
        self._device = device
        self._sum_bytes = sum_bytes
        self._warnings = warnings
        # The number of sums that have been found to fit beside a shard.
        self._num_fitting = 0

    def is_needed(self, num_sums: int) -> bool:
        """Return whether this number of sums must wait in host memory while an extra shard is computed."""
        if num_sums <= self._num_fitting or self._device.type != "cuda":
            return False
        if _has_room(self._device, _NUM_RESERVED_VECTORS * self._sum_bytes):
            self._num_fitting = num_sums
            return False
        self._warnings.warn(
            "offloading",
            "the GPUs are too full for the gradients of missing ranks, so those are summed in host memory; steps are"
            " slower until the job has all of its ranks",
            kind="speed",
        )
        return True


class OverlapMemory:
    """Decides whether an overlap may keep one more gradient of ``num_bytes``. Ask only after a complete step."""

    def __init__(self, device: torch.device, num_bytes: int, sum_bytes: int) -> None:
        self._device = device
        self._num_bytes = num_bytes
        self._sum_bytes = sum_bytes
        # The free bytes and the number of partial sums at the first question. Later peaks include the overlap itself.
        self._measurement: tuple[float, int] | None = None

    def has_room(self, num_sums: int) -> bool:
        """Return whether the gradient fits while the process also keeps this number of partial sums."""
        if self._device.type != "cuda":
            return True
        if self._measurement is None:
            usable_bytes = (1 - _MIN_FREE_FRACTION_FOR_OVERLAP) * _memory_limit(self._device)
            self._measurement = usable_bytes - torch.cuda.max_memory_allocated(self._device), num_sums
        free_bytes, measured_sums = self._measurement
        return self._num_bytes + max(0, num_sums - measured_sums) * self._sum_bytes <= free_bytes


def _has_room(device: torch.device, num_bytes: int) -> bool:
    return torch.cuda.max_memory_reserved(device) + num_bytes <= (1 - _MIN_FREE_FRACTION) * _memory_limit(device)


def _memory_limit(device: torch.device) -> float:
    free, total = torch.cuda.mem_get_info(device)
    limit: float = free + torch.cuda.memory_reserved(device)
    # Older versions of PyTorch do not report a limit that the program has set.
    if fraction_of := getattr(torch.cuda, "get_per_process_memory_fraction", None):
        limit = min(limit, fraction_of(device) * total)
    return limit
