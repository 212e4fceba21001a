"""Calculates the time of a training step on H100s from the counts of one rank. Nothing here is measured on a GPU."""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

# The host's time in the driver and in NCCL, which the stand-in does not spend.
LAUNCH_S = 3e-6
CALL_S = 50e-6
TRANSFER_S = 0.25e-6
# The time that each of NCCL's operations takes on the GPU, besides its bytes.
LATENCY_S = 25e-6
# Rates per GPU, in operations or bytes per second.
FLOPS = 400e12
MEMORY_RATE = 3e12
NETWORK_RATE = 45e9
# Muster's eight channels are assumed to reach half of NVLink's rate.
NVLINK_RATE = 185e9
# NCCL's own all-reduce within a machine, with NVLink SHARP, in bytes of the gradient.
SHARP_RATE = 275e9
GPUS_PER_MACHINE = 8
# Fused AdamW reads or writes seven values per parameter.
UPDATE_PASSES = 7
# Outside the all-reduce, a replica group reads its gradient twice for norms and twice for the digest.
GROUP_PASSES = 4


class Workload(NamedTuple):
    """``sizes`` has the length of each whole parameter. The first is the embedding, which takes no multiplications."""

    sizes: Sequence[int]
    num_gpus: int
    in_groups: bool
    num_tokens: int

    @property
    def local_sizes(self) -> list[int]:
        return [size // GPUS_PER_MACHINE if self.in_groups else size for size in self.sizes]

    @property
    def gradient_bytes(self) -> int:
        return sum(self.local_sizes) * (4 if self.in_groups else 2)


def stock_step_s(workload: Workload) -> float:
    """Return the step time of DDP or HSDP. Each gradient is reduced once it exists, at NCCL's peak rate."""
    num_bytes = workload.gradient_bytes
    num_machines = workload.num_gpus // GPUS_PER_MACHINE
    rails = 1 if workload.in_groups else GPUS_PER_MACHINE
    network_s = 2 * num_bytes * (1 - 1 / num_machines) / (rails * NETWORK_RATE)
    all_reduce_s = network_s if workload.in_groups else max(network_s, num_bytes / SHARP_RATE)
    # DDP copies each gradient into a bucket.
    copy_bytes = 0 if workload.in_groups else 2 * num_bytes
    starts = [0, *accumulate(workload.local_sizes[:-1])][::-1]
    return _step_s(workload, starts, main_bytes=copy_bytes, host_s=0, device_s=all_reduce_s)


def muster_step_s(workload: Workload, counts: dict[str, Any], host_s: float, shares_gpu: bool) -> float:
    """Return Muster's step time. With ``shares_gpu``, the all-reduce's kernels delay the backward pass in full."""
    host_s += LAUNCH_S * counts["num_launches"] + CALL_S * counts["num_calls"] + TRANSFER_S * counts["num_transfers"]
    device_s = counts["local_bytes"] / NVLINK_RATE + counts["remote_bytes"] / NETWORK_RATE
    device_s += counts["side_bytes"] / MEMORY_RATE + LATENCY_S * counts["num_calls"]
    main_bytes = counts["main_bytes"] + (counts["side_bytes"] if shares_gpu else 0)
    if workload.in_groups:
        main_bytes += GROUP_PASSES * workload.gradient_bytes
    return _step_s(workload, counts["bucket_starts"], main_bytes, host_s, device_s)


def _step_s(workload: Workload, bucket_starts: Sequence[int], main_bytes: int, host_s: float, device_s: float) -> float:
    """Follow each bucket: the backward pass completes it, the host launches it, and the GPU reduces it."""
    forward_s = 2 * sum(workload.sizes[1:]) * workload.num_tokens / FLOPS
    backward_s = 2 * forward_s + main_bytes / MEMORY_RATE
    positions = [0, *accumulate(workload.local_sizes)]
    length = positions[-1]
    launched_s = reduced_s = 0.0
    for end, start in pairwise([length, *bucket_starts]):
        first_position = positions[max(1, bisect_right(positions, start) - 1)]
        ready_s = backward_s * (length - first_position) / (length - positions[1])
        launched_s = max(launched_s, ready_s) + host_s / len(bucket_starts)
        reduced_s = max(reduced_s, launched_s) + device_s * (end - start) / length
    return forward_s + reduced_s + UPDATE_PASSES * workload.gradient_bytes / MEMORY_RATE
