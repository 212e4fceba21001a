"""Decides whether the partial sums of a rank that stands in for others stay on its GPU. See ADR 71."""

import torch

from muster._checks.warnings import Warnings

# The share of a GPU that must remain free, because a later batch may need more memory than any so far.
_MIN_FREE_FRACTION = 0.25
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
        )
        return True


def _has_room(device: torch.device, num_bytes: int) -> bool:
    free, total = torch.cuda.mem_get_info(device)
    reserved = torch.cuda.memory_reserved(device)
    peak = torch.cuda.max_memory_reserved(device)
    limit: float = free + reserved
    # Older versions of PyTorch do not report a limit that the program has set.
    if fraction_of := getattr(torch.cuda, "get_per_process_memory_fraction", None):
        limit = min(limit, fraction_of(device) * total)
    return peak + num_bytes <= (1 - _MIN_FREE_FRACTION) * limit
