"""Starts the programs' all-reduce during the backward pass of a rank's last micro-batch."""

from collections.abc import Callable, Collection, Sequence

import torch
from torch import Tensor

from muster._probe.profiler import PROFILER
from muster._reduction.all_reduce import AllReduce, Term
from muster._reduction.gradient_area import Area
from muster._reduction.overlap import CHANGED_BY_LOOP, ReadyBuckets, checksum
from muster._reduction.vector import Vector


class EarlyBuckets:
    """Sends each bucket of ``term`` as soon as it has its gradients, and later compares them with the final ones."""

    def __init__(self, all_reduce: AllReduce, term: Term, sizes: Sequence[int], expected: Collection[int]) -> None:
        """``sizes`` has the length of each parameter, of which only the ``expected`` ones are waited for."""
        self._all_reduce = all_reduce
        self._term = term
        starts = [bucket.start for bucket in all_reduce.buckets if bucket.has_gradients]
        self._ready = ReadyBuckets(sizes, expected, starts)
        self._checksums: list[Tensor] = []

    def __len__(self) -> int:
        return len(self._checksums)

    def on_gradient(self, index: int) -> None:
        """Send the buckets that a parameter's gradient completes."""
        for number in self._ready.on_gradient(index):
            if number == 0:
                PROFILER.begin_overlap()
            self._checksums.append(self._checksum(number))
            self._all_reduce.start_next()

    def finish(self, vector: Vector, factor: float) -> Tensor:
        """Give the term its final values. Returns a flag that is set if they differ from what was sent."""
        has_new_factor = factor != self._term.factor
        self._term.vector = vector
        self._term.factor = factor
        flag = torch.zeros(1, dtype=torch.float32, device=vector.device)
        if not self._checksums:
            return flag
        before = torch.cat(self._checksums)
        after = torch.cat([self._checksum(number) for number in range(len(self._checksums))])
        if has_new_factor or len(before) != len(after):
            return flag.fill_(CHANGED_BY_LOOP)
        # An `if` on this comparison would wait for the device.
        return flag.copy_((before != after).any() * self._ready.flag)

    def _checksum(self, number: int) -> Tensor:
        bucket = self._all_reduce.buckets[number]
        return checksum(self._term.vector.pieces(bucket.start, bucket.end))


class Overlap:
    """Sends the gradients of a shard with one micro-batch from its area, whose factor is not yet known.

    The last bucket carries the flag that tells all ranks whether to repeat the all-reduce.
    """

    def __init__(
        self, all_reduce: AllReduce, term: Term, area: Area, current_factor: Callable[[], float], used: Collection[int]
    ) -> None:
        """``used`` has the parameters that have had a gradient before."""
        self._term = term
        self._area = area
        self._current_factor = current_factor
        parameters = [parameter for _, parameter in area.named]
        self._expected = {index for index in used if parameters[index].requires_grad}
        self._early = EarlyBuckets(all_reduce, term, list(map(Tensor.numel, parameters)), self._expected)
        self.num_hidden = 0
        """The number of buckets that were sent before the last gradient."""
        for index in range(len(parameters)):
            if index not in self._expected:
                self._prepare_without_gradient(index)

    def on_gradient(self, index: int) -> None:
        """Send the buckets that a parameter's gradient completes."""
        factor = self._current_factor()
        if factor == 0:
            # This micro-batch is left out, whatever its gradients are.
            return
        self.num_hidden = len(self._early)
        self._prepare(index, factor)
        self._early.on_gradient(index)

    def finish(self) -> None:
        """Set the area's flag if its gradients or their factor differ from what was sent."""
        self._area.flag.copy_(self._early.finish(self._area, self._area.pending_factor))

    def _prepare(self, index: int, factor: float) -> None:
        if len(self._early) == 0:
            self._term.factor = factor

    def _prepare_without_gradient(self, index: int) -> None:
        self._area.clear(index)


class AccumulatingOverlap(Overlap):
    """An overlap for an area that has the sum of earlier micro-batches, which a late change needs intact.

    Each gradient is added to a copy of that sum in the all-reduce's result, where the mean then replaces it.
    """

    def __init__(
        self, all_reduce: AllReduce, term: Term, area: Area, current_factor: Callable[[], float], used: Collection[int]
    ) -> None:
        assert isinstance(all_reduce.result, Area)
        term.vector = self._copy = all_reduce.result
        super().__init__(all_reduce, term, area, current_factor, used)

    def _prepare(self, index: int, factor: float) -> None:
        if index in self._expected:
            _, parameter = self._area.named[index]
            self._area.preview_sum(index, parameter.grad, factor, out=self._copy.views[index])

    def _prepare_without_gradient(self, index: int) -> None:
        self._area.preview_sum(index, gradient=None, factor=1, out=self._copy.views[index])
