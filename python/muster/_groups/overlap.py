"""Starts the all-reduce between replica groups during a member's last backward pass. See ``_reduction.overlap``.

As soon as FSDP has reduced a gradient within the group, it is added to a copy of the member's earlier sums. The mean
then replaces that copy. The sums themselves stay intact, in case the all-reduce must be repeated.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

import torch
from torch import Tensor

from muster._groups.buckets import Buckets, Vector
from muster._groups.sums import PartialSums
from muster._host.tree import Node, merge_path
from muster._reduction.gradient_area import NamedParameters
from muster._reduction.overlap import ReadyBuckets, checksum
from muster._reduction.worker import Worker
from muster._tensors.dtensor import is_dtensor, local


class GroupOverlap:
    """One attempt. ``nodes`` are those that the member holds once its last shard is complete."""

    def __init__(self, buckets: Buckets, worker: Worker, sums: PartialSums, nodes: Sequence[Node]) -> None:
        self.buckets = buckets
        self._worker = worker
        self._sums = sums
        self._nodes = nodes
        # The node that the last shard completes, and the sums that are added to that shard.
        self._node = nodes[-1]
        self._siblings: list[Node] = []
        # A tensor is allocated when its gradient arrives, by which time activations have been freed.
        self._placeholder = sums.divisor.new_empty(0)
        self._mean = [self._placeholder] * len(sums.shapes)
        self._seen: set[int] = set()
        self._ready = ReadyBuckets(buckets.sizes, (), buckets.size)
        self._num_started = 0
        self._checksums: list[Tensor] = []
        self._flag = sums.divisor.new_zeros(1)

    @contextmanager
    def watching(
        self,
        shard: int,
        named: NamedParameters,
        used: Collection[int],
        totals: Mapping[int, Tensor],
        current_factor: Callable[[], float],
    ) -> Iterator[None]:
        """Return a context for the last micro-batch. ``totals`` has the gradients of the shard's earlier ones."""
        _, num_shards = self._sums.root
        self._node, self._siblings = merge_path((shard, shard + 1), self._sums.by_node, num_shards)
        expected = {index for index in used if named[index][1].requires_grad}
        self._ready = ReadyBuckets(self.buckets.sizes, expected, self.buckets.size)
        with ExitStack() as hooks:
            for index, (_, parameter) in enumerate(named):
                if index not in expected:
                    self._prepare(index, totals.get(index), gradient=None, factor=0)
                if parameter.requires_grad:
                    hook = partial(self._on_gradient, index, totals.get(index), current_factor)
                    hooks.enter_context(parameter.register_post_accumulate_grad_hook(hook))
            yield

    def start_remaining(self) -> None:
        """Queue the other buckets, which are read from the final sums."""
        for index, shape in enumerate(self._sums.shapes):
            if self._mean[index] is self._placeholder:
                self._mean[index] = self._placeholder.new_empty(shape)
        terms = [self.buckets.vector(self._sums.by_node[node]) for node in self._nodes]
        for number in range(self._num_started, len(self.buckets)):
            self._worker.submit(partial(self.buckets.reduce, number, terms, self.buckets.vector(self._mean)))
        self._worker.submit(self._compare)

    def join(self) -> tuple[list[Tensor], Tensor]:
        """Return the mean, and a flag that is set if it is invalid."""
        self._worker.join(self.buckets.group)
        return self._mean, self._flag

    def _on_gradient(
        self, index: int, total: Tensor | None, current_factor: Callable[[], float], parameter: Tensor
    ) -> None:
        gradient = parameter.grad
        factor = current_factor()
        if index in self._seen or gradient is None or factor == 0 or not _is_complete(gradient, parameter):
            return
        self._seen.add(index)
        if self._mean[index] is self._placeholder:
            self._prepare(index, total, local(gradient).detach(), factor)
        for number in self._ready.on_gradient(index):
            self._worker.submit(partial(self._reduce_early, number, self._early_terms()))
            self._num_started += 1

    def _prepare(self, index: int, total: Tensor | None, gradient: Tensor | None, factor: float) -> None:
        """Compute one tensor of the sum, with the operations that ``Accumulator`` and ``PartialSums`` will use."""
        values = self._placeholder.new_empty(self._sums.shapes[index])
        if total is not None:
            values.copy_(total)
            if gradient is not None:
                values.add_(gradient.float().contiguous(), alpha=factor)
        elif gradient is None:
            values.zero_()
        else:
            values.copy_(gradient)
            if factor != 1:
                values.mul_(factor)
        for sibling in self._siblings:
            tensors = self._sums.by_node[sibling]
            if tensors:
                torch.add(tensors[index], values, out=values)
            else:
                values.add_(0.0)
        self._mean[index] = values
        # FSDP calls its hooks on a stream of its own, so the worker must wait for each tensor's stream.
        self._worker.submit(lambda: None)

    def _early_terms(self) -> list[Vector]:
        tensors = (self._mean if node == self._node else self._sums.by_node[node] for node in self._nodes)
        return [self.buckets.vector(each) for each in tensors]

    def _reduce_early(self, number: int, terms: list[Vector]) -> None:
        mean = self.buckets.vector(self._mean)
        self._checksums.append(checksum([self.buckets.read(number, mean).whole]))
        self.buckets.reduce(number, terms, mean)

    def _compare(self) -> None:
        final = self.buckets.vector(self._sums.by_node[self._node])
        after = [checksum([self.buckets.read(number, final).whole]) for number in range(len(self._checksums))]
        if after:
            self._flag.copy_((torch.cat(self._checksums) != torch.cat(after)).any() * self._ready.flag)


def _is_complete(gradient: Tensor, parameter: Tensor) -> bool:
    """Return whether a gradient needs no further collective."""
    if is_dtensor(gradient) and is_dtensor(parameter):
        return gradient.placements == parameter.placements and type(local(gradient)) is Tensor
    return type(gradient) is Tensor and not gradient.is_sparse
