"""Starts the programs' all-reduce during the backward pass of a rank's last micro-batch.

The last bucket carries the flag that tells all ranks whether to repeat the all-reduce.
"""

from collections.abc import Callable, Collection

import torch
from torch import Tensor

from muster._probe.profiler import PROFILER
from muster._reduction.all_reduce import AllReduce, Term
from muster._reduction.gradient_area import Area
from muster._reduction.overlap import CHANGED_BY_LOOP, ReadyBuckets, checksum


class Overlap:
    """Sends the gradients of a shard with one micro-batch from the area of ``term``, whose factor is not yet known."""

    def __init__(
        self, all_reduce: AllReduce, term: Term, current_factor: Callable[[], float], used: Collection[int]
    ) -> None:
        """``used`` has the parameters that have had a gradient before."""
        self._all_reduce = all_reduce
        self._term = term
        self._current_factor = current_factor
        parameters = [parameter for _, parameter in term.area.named]
        self._expected = {index for index in used if parameters[index].requires_grad}
        # The buckets are in reverse order: the last one with gradients starts at element 0.
        ends = [bucket.end for bucket in all_reduce.buckets if bucket.has_gradients]
        self._ready = ReadyBuckets(list(map(Tensor.numel, parameters)), self._expected, min(ends, default=1))
        self._checksums: list[Tensor] = []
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
        self.num_hidden = len(self._checksums)
        self._prepare(index, factor)
        for number in self._ready.on_gradient(index):
            if number == 0:
                PROFILER.begin_overlap()
            source = self._source()
            self._checksums.append(self._checksum(source, number))
            self._all_reduce.start_next(substitute=(self._term, source))

    def finish(self, factor: float) -> None:
        """Set the flag if the final gradients or their ``factor`` differ from what was sent."""
        area = self._term.area
        if not self._checksums:
            self._term.factor = factor
        elif factor != self._term.factor:
            area.flag.fill_(CHANGED_BY_LOOP)
        else:
            before = torch.cat(self._checksums)
            after = torch.cat([self._checksum(area, number) for number in range(len(self._checksums))])
            if len(before) == len(after):
                # An `if` on this comparison would wait for the device.
                area.flag.copy_((before != after).any() * self._ready.flag)
            else:
                area.flag.fill_(CHANGED_BY_LOOP)

    def _source(self) -> Area:
        """Return the area from which gradients are sent during the backward pass."""
        return self._term.area

    def _prepare(self, index: int, factor: float) -> None:
        if not self._checksums:
            self._term.factor = factor

    def _prepare_without_gradient(self, index: int) -> None:
        self._term.area.views[index].zero_()

    def _checksum(self, area: Area, number: int) -> Tensor:
        start, end, _ = self._all_reduce.buckets[number]
        return checksum(area.pieces(start, end))


class AccumulatingOverlap(Overlap):
    """The same if the area has the sum of earlier micro-batches, which must stay intact in case of a late change.

    Each gradient is added to a copy of that sum in the all-reduce's result, where the mean then replaces it.
    """

    def _source(self) -> Area:
        return self._all_reduce.result

    def _prepare(self, index: int, factor: float) -> None:
        if index in self._expected:
            _, parameter = self._term.area.named[index]
            self._term.area.preview_sum(index, parameter.grad, factor, out=self._source().views[index])

    def _prepare_without_gradient(self, index: int) -> None:
        self._term.area.preview_sum(index, gradient=None, factor=1, out=self._source().views[index])
