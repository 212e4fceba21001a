"""Gives the operations of ``simulated_device`` the durations that they would have for a large model on real GPUs.

A small model on groups of two stands for the large one. Its bytes and multiplications are scaled up, and time runs in
slow motion, so that the simulation's own work hardly counts. Latencies and contention for a link are not modelled.
"""

from collections import Counter

import simulated_device
import torch
from muster._reduction.group import Group
from simulated_runtime import current_stream
from torch.utils._pytree import tree_leaves

NUM_PARAMETERS = 8e9
TOKENS_PER_GPU = 8192
GPUS_PER_MACHINE = 8
# Sustained rates per GPU, in operations or bytes per second.
FLOPS = 400e12
MEMORY_RATE = 3e12
PCIE_RATE = 25e9
NVLINK_RATE = 360e9
NETWORK_RATE = 45e9
# The ranks send shadow copies over TCP, and those of a machine share a link of 100 Gbit/s.
TCP_RATE = 1.5e9
SLOW_MOTION = 10

aten = torch.ops.aten
c10d = torch.ops.c10d
# Smaller tensors, such as norms, do not grow with the model.
_MIN_SCALED_BYTES = 4096


class Clock:
    """Times a member that stands for one in ``num_groups`` groups of ``group_size``."""

    def __init__(self, num_parameters, num_tokens, group_size, num_groups):
        self._group_size = group_size
        self._num_groups = num_groups
        self._model_scale = NUM_PARAMETERS / num_parameters
        self._part_scale = self._model_scale * 2 / group_size
        self._compute_scale = self._model_scale * TOKENS_PER_GPU / num_tokens
        # The bytes that a GPU has sent, by link.
        self.traffic = Counter()
        simulated_device.observers.append(self._on_operation)
        exchange = Group.exchange

        def timed_exchange(group, outputs, inputs):
            self._on_exchange([tensor for peer, tensor in enumerate(inputs) if peer != group.rank])
            exchange(group, outputs, inputs)

        Group.exchange = timed_exchange

    def _on_operation(self, func, args, result):
        if func.is_view or "empty" in func.name():
            return
        if func is aten.mm.default:
            self._launch(2 * args[0].numel() * args[1].shape[1] * self._compute_scale / FLOPS)
        elif func in (c10d._allgather_base_.default, c10d._reduce_scatter_base_.default):
            self._send_in_group(max(args[0].nbytes, args[1].nbytes) * self._model_scale)
        elif func is c10d.allreduce_.default:
            # HSDP's all-reduce is a reduce-scatter and an all-gather.
            self._send_between_groups(2 * self._scaled_bytes(args))
        elif type(result) is torch.Tensor:
            self._download(self._scaled_bytes(args))
        else:
            self._launch(self._scaled_bytes([args, result]) / MEMORY_RATE)

    def _on_exchange(self, sent):
        # One of two groups sends half of a vector.
        self._send_between_groups(2 * self._scaled_bytes(sent))

    def _send_in_group(self, whole_bytes):
        num_bytes = whole_bytes * (1 - 1 / self._group_size)
        # Each of NCCL's rings leaves a machine through another GPU's adapter.
        remote = num_bytes / GPUS_PER_MACHINE if self._group_size > GPUS_PER_MACHINE else 0
        self.traffic.update(nvlink=num_bytes - remote, network=remote)
        self._launch(max(num_bytes / NVLINK_RATE, remote / NETWORK_RATE))

    def _send_between_groups(self, whole_bytes):
        num_bytes = whole_bytes * (1 - 1 / self._num_groups)
        self.traffic.update(network=num_bytes)
        self._launch(num_bytes / NETWORK_RATE)

    def _download(self, num_bytes):
        self.traffic.update(pcie=num_bytes)
        self._launch(num_bytes / PCIE_RATE)
        if self._group_size > GPUS_PER_MACHINE:
            # The rank then sends the copy to another machine, which delays the same waits as a slower copy would.
            self.traffic.update(tcp=num_bytes)
            self._launch(num_bytes / TCP_RATE)

    def _scaled_bytes(self, values):
        sizes = [value.nbytes for value in tree_leaves(values) if isinstance(value, simulated_device.DeviceTensor)]
        return sum(size for size in sizes if size >= _MIN_SCALED_BYTES) * self._part_scale

    def _launch(self, seconds):
        if seconds:
            current_stream().launch(seconds * SLOW_MOTION)
