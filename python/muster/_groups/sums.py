"""A member's partial sums of a step's gradients, and their all-reduce along its column."""

import bisect
import itertools
from collections.abc import Sequence

import torch
from torch import Tensor

from muster._groups.connection import Command, Settings
from muster._host.tree import Node, parent_and_sibling
from muster._internals import operators
from muster._reduction.all_reduce import AllReduce, Bucket, Term, Worker
from muster._reduction.gradient_area import GradientArea
from muster._reduction.group import AbortListener, Group
from muster._reduction.reducer import Reducer, Views
from muster._tensors.memory import allocate_vector


class PartialSums:
    """The sums of complete subtrees of the fixed tree. The root is already divided by the number of shards.

    A sum has one contiguous float32 tensor per trained parameter. These are the tensors that FSDP has allocated, so a
    lone group never copies its gradients. The sum of empty shards is None, except at the root.
    """

    def __init__(self, num_shards: int, shapes: Sequence[torch.Size], device: torch.device) -> None:
        self.root = (0, num_shards)
        self.by_node: dict[Node, list[Tensor] | None] = {}
        self._shapes = shapes
        # As in `AllReduce`: CUDA would divide by a Python number through its reciprocal.
        self._divisor = torch.full((), num_shards, dtype=torch.float32, device=device)

    @property
    def shards(self) -> list[int]:
        """The shards that have been added."""
        return sorted(shard for node in self.by_node for shard in range(*node))

    def add(self, node: Node, tensors: list[Tensor] | None) -> None:
        """Take over the sum of a node, and merge it with its siblings."""
        _, num_shards = self.root
        while node != self.root:
            parent, sibling = parent_and_sibling(node, num_shards)
            if sibling not in self.by_node:
                break
            tensors = _add_in_place(self.by_node.pop(sibling), tensors)
            node = parent
        if node == self.root:
            if tensors is None:
                tensors = [self._divisor.new_zeros(shape) for shape in self._shapes]
            if num_shards > 1:
                for tensor in tensors:
                    tensor.div_(self._divisor)
        self.by_node[node] = tensors


def _add_in_place(first: list[Tensor] | None, second: list[Tensor] | None) -> list[Tensor] | None:
    if first and second:
        operators.add_each(first, second)
        return first
    only = first or second
    if only:
        # Adding zero turns -0.0 into 0.0, as it does if another group holds the empty shards and sends zeros.
        operators.add_each(only, 0.0)
    return only


class Column:
    """The members at this position of all groups."""

    def __init__(self, settings: Settings, shapes: Sequence[torch.Size], device: torch.device) -> None:
        self._host = settings.host
        self._shapes = shapes
        self._device = device
        self._listener = AbortListener(settings.abort_pipe, settings.aborted)
        self._worker = Worker(device)
        self._group: Group | None = None
        self._prefix = ""
        self._result: GradientArea | None = None

    def reduce(self, command: Command, sums: PartialSums) -> list[Tensor]:
        """Return the mean over all shards, or raise ``GroupError``. The partial sums stay unchanged."""
        holdings = [[(start, end) for start, end in nodes] for nodes in command["holdings"]]
        if len(holdings) == 1:
            self._result = self._worker.reducer = None
            mean = sums.by_node[sums.root]
            assert mean is not None
            return list(mean)
        sizes = [shape.numel() for shape in self._shapes]
        if not sum(sizes):
            return [torch.empty(shape, dtype=torch.float32, device=self._device) for shape in self._shapes]
        if self._result is None:
            flat = allocate_vector(sum(sizes), self._device)
            self._result = GradientArea([("mean", torch.nn.Parameter(flat, requires_grad=False))], [], flat)
        terms = [_ScatteredTerm(sums.by_node[node]) for node in holdings[command["index"]]]
        # The root needs no further division, like the only shard of a step.
        holdings = [[(0, 1)] if nodes == [sums.root] else nodes for nodes in holdings]
        group = self._connect(command)
        AllReduce(group, self._worker, holdings, terms, self._result, is_fast=False).join()
        group.synchronize()
        return [part.view(shape) for part, shape in zip(self._result.flat.split(sizes), self._shapes, strict=True)]

    def close(self) -> None:
        """Leave the column, and free its buffers."""
        self._listener.release()
        self._result = self._worker.reducer = None

    def _connect(self, command: Command) -> Group:
        prefix = f"{command['column']}/{command['generation']}"
        if self._group is None or prefix != self._prefix:
            self._prefix = prefix
            self._group = Group(self._device, command["generation"], command["index"], len(command["holdings"]))
            self._listener.watch(self._group)
            self._group.connect(command["store"], self._host, prefix)
        self._group.check()
        return self._group


class _ScatteredTerm(Term):
    """A partial sum in separate tensors, which are packed one bucket at a time."""

    def __init__(self, tensors: list[Tensor] | None) -> None:
        self._vectors = [tensor.view(-1) for tensor in tensors or []]
        self._starts = [0, *itertools.accumulate(map(len, self._vectors))]

    def read(self, bucket: Bucket, reducer: Reducer, scratch: Views) -> Views:
        if not self._vectors:
            scratch.whole.zero_()
            return scratch
        pieces = []
        first = bisect.bisect_right(self._starts, bucket.start) - 1
        for index in range(first, bisect.bisect_left(self._starts, bucket.end)):
            start = self._starts[index]
            pieces.append(self._vectors[index][max(0, bucket.start - start) : bucket.end - start])
        torch.cat(pieces, out=scratch.whole)
        return scratch
