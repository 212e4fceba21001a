"""A member's partial sums of a step's gradients."""

from collections.abc import Sequence

import torch
from torch import Tensor

from muster._groups.buckets import TensorList
from muster._host.tree import Node, merge_path
from muster._internals import operators
from muster._reduction.vector import LazyTensors, add_values
from muster._tensors.memory import allocate_pinnable, pin

_HOST = torch.device("cpu")


class PartialSums:
    """The sums of complete subtrees of the fixed tree. With ``is_averaged``, the root is already divided.

    A sum has one contiguous float32 tensor per trained parameter. These are the tensors that FSDP has allocated, and
    they also receive the mean. One more has the ``num_counters`` increases of the run's counters, if there are any. The
    sum of empty shards is None, except at the root.
    """

    def __init__(
        self,
        num_shards: int,
        shapes: Sequence[torch.Size],
        device: torch.device,
        *,
        is_averaged: bool = True,
        num_counters: int = 0,
    ) -> None:
        self.root = (0, num_shards)
        self.by_node: dict[Node, list[Tensor] | None] = {}
        self.shapes = [*shapes, torch.Size([num_counters])] if num_counters else shapes
        self.is_averaged = is_averaged
        self._num_counters = num_counters
        # Whether a reduction with other groups has begun to replace a sum with the mean.
        self.is_overwritten = False
        # As in `AllReduce`: CUDA would divide by a Python number through its reciprocal.
        self.divisor = torch.full((), num_shards, dtype=torch.float32, device=device)
        # Page-locked memory for sums. It is kept as long as each step needs some.
        self._host_memory: list[TensorList] = []
        self._has_offloaded = False

    @property
    def shards(self) -> list[int]:
        """The shards that have been added."""
        return sorted(shard for node in self.by_node for shard in range(*node))

    def add(self, node: Node, tensors: list[Tensor] | None) -> None:
        """Take over the sum of a node, and merge it with its siblings."""
        _, num_shards = self.root
        node, siblings = merge_path(node, self.by_node, num_shards)
        for sibling in siblings:
            tensors = _add_in_place(self.by_node.pop(sibling), tensors)
        if node == self.root:
            tensors = self.zeros() if tensors is None else [tensor.to(self.divisor.device) for tensor in tensors]
            if num_shards > 1 and self.is_averaged:
                for tensor in tensors:
                    tensor.div_(self.divisor)
        self.by_node[node] = tensors

    def offload(self) -> None:
        """Move the sums to host memory. Each returns when a sum on the device is added to it."""
        self._has_offloaded = True
        for node, tensors in self.by_node.items():
            if tensors and tensors[0].device != _HOST:
                copies = self._unused_host_memory()
                for copy, tensor in zip(copies, tensors, strict=True):
                    copy.copy_(tensor)
                self.by_node[node] = copies

    def vector(self, node: Node) -> TensorList:
        """Return a sum for the all-reduce."""
        return self.vector_of(self.by_node[node])

    def vector_of(self, tensors: list[Tensor] | None) -> TensorList:
        """Return the tensors of a sum as a vector."""
        device = tensors[0].device if tensors else self.divisor.device
        return TensorList(self.shapes, tensors, device, self._num_counters)

    def empty_vector(self) -> TensorList:
        """Return a vector whose tensors are allocated on first use, by which time activations have been freed."""
        tensors = LazyTensors(len(self.shapes), lambda index: self.divisor.new_empty(self.shapes[index]))
        return TensorList(self.shapes, tensors, self.divisor.device, self._num_counters)

    def zeros(self) -> list[Tensor]:
        """Allocate a gradient of zeros."""
        return [self.divisor.new_zeros(shape) for shape in self.shapes]

    def clear(self) -> None:
        """Release all sums."""
        self.by_node.clear()
        self.is_overwritten = False
        if not self._has_offloaded:
            self._host_memory.clear()
        self._has_offloaded = False

    def _unused_host_memory(self) -> list[Tensor]:
        in_use = {id(tensors[0]) for tensors in self.by_node.values() if tensors}
        memory = next((each for each in self._host_memory if id(each.tensors[0]) not in in_use), None)
        if memory is None:
            sizes = [shape.numel() for shape in self.shapes]
            # A mapping cannot be empty.
            flat = allocate_pinnable(sum(sizes) + 1)
            parts = flat[:-1].split_with_sizes(sizes)
            memory = self.vector_of(list(map(Tensor.view, parts, self.shapes)))
            pin(flat, self.divisor.device, owner=memory)
            self._host_memory.append(memory)
        return list(memory.tensors)


def _add_in_place(first: list[Tensor] | None, second: list[Tensor] | None) -> list[Tensor] | None:
    if first and second and first[0].device != second[0].device:
        on_host, on_device = (first, second) if first[0].device.type == "cpu" else (second, first)
        for total, addend in zip(on_device, on_host, strict=True):
            add_values(total, addend)
        return on_device
    if first and second:
        operators.add_each(first, second)
        return first
    only = first or second
    if only:
        # Adding zero turns -0.0 into 0.0, as it does if another group holds the empty shards and sends zeros.
        operators.add_each(only, 0.0)
    return only
