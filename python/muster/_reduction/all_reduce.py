"""The all-reduce of one step's gradients among the programs, bucket by bucket on a background thread.

The ranks add the partial sums in the order of the fixed tree, and the backend only moves bytes. The result therefore
depends neither on the number of ranks nor on their machines.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from muster._reduction.gradient_area import Area, GradientArea
from muster._reduction.group import Group
from muster._reduction.reducer import Reducer, Views
from muster._reduction.schedule import Holdings
from muster._reduction.wire_format import FLOAT32, DtypeLayout, WireFormat, agree_on_format
from muster._reduction.worker import Worker
from muster._tensors.checksum import ROW_LENGTH, VectorChecksum

_BUCKET_SIZE = (16 << 20) // 4


class Bucket(NamedTuple):
    """A range of a gradient area."""

    start: int
    end: int
    # Whether it holds gradients, and not buffers or the flag.
    has_gradients: bool


def split_into_buckets(area: Area) -> list[Bucket]:
    """Return the buckets of an area, in the order in which a backward pass usually completes them."""

    def split(start: int, end: int, has_gradients: bool) -> list[Bucket]:
        return [Bucket(at, min(at + _BUCKET_SIZE, end), has_gradients) for at in range(start, end, _BUCKET_SIZE)]

    boundary = area.num_gradients
    gradients = split(0, boundary, has_gradients=True)
    return gradients[::-1] + split(boundary, area.length, has_gradients=False)


def create_checksum(num_gradients: int, device: torch.device, is_mean_rounded: bool) -> VectorChecksum:
    """Return the checksum for an ``AllReduce``. A mean that is rounded exists in float32 only one bucket at a time."""
    if is_mean_rounded:
        return VectorChecksum(num_gradients, device, part_length=_BUCKET_SIZE)
    return VectorChecksum(num_gradients, device)


@dataclass
class Term:
    """The partial sum of a tree node: ``area``, with its gradients times ``factor``, plus each of ``addends``."""

    area: Area
    factor: float = 1.0
    addends: list[GradientArea] = field(default_factory=list)

    def read(self, bucket: Bucket, reducer: Reducer, scratch: Views) -> Views:
        """Return the values of a bucket. If they must be computed, they are written to ``scratch``."""
        if isinstance(self.area, GradientArea) and self.area.device == scratch.whole.device:
            values = reducer.views(self.area, bucket.start, bucket.end)
        else:
            self.area.copy_to(scratch.whole, bucket.start)
            values = scratch
        if bucket.has_gradients and self.factor != 1:
            torch.mul(values.whole, self.factor, out=scratch.whole)
            values = scratch
        for addend in self.addends:
            torch.add(values.whole, reducer.views(addend, bucket.start, bucket.end).whole, out=scratch.whole)
            values = scratch
        return values


class AllReduce:
    """One attempt to write the mean over all shards to ``result``. The partial sums are left unchanged."""

    def __init__(
        self,
        group: Group,
        worker: Worker,
        holdings: Holdings,
        terms: Sequence[Term],
        result: Area,
        is_fast: bool,
        checksum: VectorChecksum | None = None,
    ) -> None:
        """``holdings`` has the tree nodes of each rank, and ``terms`` has the sums of this rank's nodes."""
        self.group = group
        self.result = result
        self.buckets = split_into_buckets(result)
        self._worker = worker
        self._terms = terms
        self._is_fast = is_fast
        self._checksum = checksum
        self._may_use_half_precision = result.has_half_precision and group.size > 1 and not is_fast
        self._format = WireFormat()
        if worker.reducer is None or worker.reducer.group is not group or worker.reducer.holdings != holdings:
            # If the mean travels rounded, each rank computes the checksum of its own rows.
            worker.reducer = Reducer(group, holdings, alignment=ROW_LENGTH if result.layout.digest else 1)
        self._reducer = worker.reducer
        num_shards = max(end for nodes in holdings for _, end in nodes)
        # CUDA divides by a Python number through its reciprocal, which rounds differently than the host copy does.
        self._divisor = torch.full((), num_shards, dtype=torch.float32, device=result.device)
        self._norms = torch.zeros(len(self.buckets), dtype=torch.float32, device=result.device)
        self.checksum = torch.zeros(2, dtype=torch.int32, device=result.device)
        """The two halves of the checksum of the mean, after :meth:`join`."""
        self.num_started = 0

    def start_next(self, substitute: tuple[Term, Area] | None = None) -> None:
        """Queue the next bucket. Its inputs must not change until :meth:`join`.

        With ``substitute``, that term's values are read from another area, which may be the result.
        """
        terms = list(self._terms)
        if substitute:
            original, area = substitute
            terms = [replace(term, area=area) if term is original else term for term in terms]
        if self.num_started == 0 and self._may_use_half_precision:
            is_one_shard = len(terms) == 1 and not terms[0].addends
            layout, factor = (terms[0].area.layout, terms[0].factor) if is_one_shard else (FLOAT32, 1.0)
            self._worker.submit(partial(self._agree_on_format, layout, factor))
        if not isinstance(self.result, GradientArea):
            # The mean is used on the caller's stream, so that is where its memory must be allocated.
            start, end, _ = self.buckets[self.num_started]
            self.result.pieces(start, end)
        self._worker.submit(partial(self._reduce, self.num_started, terms))
        self.num_started += 1

    def start_remaining(self) -> None:
        """Queue all buckets that have not been started."""
        while self.num_started < len(self.buckets):
            self.start_next()

    def join(self) -> Tensor:
        """Reduce the remaining buckets. Returns the norm of the mean gradient in each bucket."""
        self.start_remaining()
        if self._checksum:
            self._worker.submit(partial(self._finish_checksum, self._checksum))
        self._worker.join(self.group)
        return self._norms

    def gradient_bytes(self, first_bucket: int = 0) -> int:
        """Return the size of the gradients in the buckets from a number on, as they were sent."""
        ranges = [(start, end) for start, end, has_gradients in self.buckets[first_bucket:] if has_gradients]
        return sum(
            (end - start) * torch.finfo(self._format.sums.dtype_of(start, end)).bits // 8 for start, end in ranges
        )

    def _agree_on_format(self, layout: DtypeLayout, factor: float) -> None:
        self._format = agree_on_format(self.group, layout, factor, self.result.layout, self.result.device)

    def _reduce(self, number: int, terms: Sequence[Term]) -> None:
        bucket = self.buckets[number]
        if isinstance(self.result, GradientArea):
            mean = self._reducer.views(self.result, bucket.start, bucket.end)
        else:
            mean = self._scratch(bucket, torch.float32)
        if self.group.size == 1 and len(terms) == 1:
            torch.div(terms[0].read(bucket, self._reducer, scratch=mean).whole, self._divisor, out=mean.whole)
        elif self._is_fast:
            self._reduce_in_any_order(bucket, terms, mean)
        else:
            self._reduce_scatter(bucket, terms, mean)
            if self._format.mean.dtype_of(bucket.start, bucket.end) == torch.float32:
                self._reducer.all_gather(mean)
        if not isinstance(self.result, GradientArea):
            self._round_into_result(number, mean)
        elif bucket.has_gradients:
            torch.linalg.vector_norm(mean.whole, out=self._norms[number])
            if self._checksum:
                self._checksum.read(self.result.gradients, self.result.checksum_parts, bucket.start, bucket.end)

    def _reduce_scatter(self, bucket: Bucket, terms: Sequence[Term], mean: Views) -> None:
        dtype = self._format.sums.dtype_of(bucket.start, bucket.end)
        if dtype == torch.float32:
            sums = (term.read(bucket, self._reducer, scratch=mean) for term in terms)
            self._reducer.reduce_scatter(sums, self._divisor, mean)
            return
        (term,) = terms
        assert self._format.factors is not None
        gradient = self._scratch(bucket, dtype)
        term.area.copy_to(gradient.whole, bucket.start)
        self._reducer.reduce_scatter_unscaled(gradient, self._format.factors, self._divisor, mean)

    def _round_into_result(self, number: int, mean: Views) -> None:
        """Store a bucket. If the mean travels in 16 bits, ``mean`` has only this rank's slice."""
        bucket = self.buckets[number]
        dtype = self.result.layout.dtype_of(bucket.start, bucket.end)
        rounded = self._scratch(bucket, dtype)
        if self._format.mean.dtype_of(bucket.start, bucket.end) != torch.float32:
            rounded.own[-1].copy_(mean.own[-1])
            self._reducer.all_gather(rounded)
        elif rounded is not mean:
            rounded.whole.copy_(mean.whole)
        self.result.copy_from(rounded.whole, bucket.start)
        if not bucket.has_gradients:
            return
        torch.linalg.vector_norm(rounded.whole, dtype=torch.float32, out=self._norms[number])
        if self._checksum:
            if self._format.mean.digest:
                self._reducer.zero_other_slices(mean.whole)
            self._checksum.read_part(mean.whole, bucket.start)

    def _finish_checksum(self, checksum: VectorChecksum) -> None:
        halves = checksum.finish()
        if self._format.mean.digest:
            # The terms of separate rows add up to the checksum of the whole.
            terms = self.group.all_gather(halves).view(torch.int64)
            halves = terms.sum(0).view(torch.int32)
        self.checksum.copy_(halves)

    def _scratch(self, bucket: Bucket, dtype: torch.dtype) -> Views:
        return self._reducer.scratch(bucket.end - bucket.start, dtype, self.result.device)

    def _reduce_in_any_order(self, bucket: Bucket, terms: Sequence[Term], mean: Views) -> None:
        # A term that is already in the result must be read before the result is written.
        terms = sorted(terms, key=lambda term: term.area is not self.result)
        if terms:
            mean.whole.copy_(terms[0].read(bucket, self._reducer, scratch=mean).whole)
        else:
            mean.whole.zero_()
        for term in terms[1:]:
            scratch = Views(torch.empty_like(mean.whole), targets=[], own=[])
            mean.whole.add_(term.read(bucket, self._reducer, scratch).whole)
        self.group.all_reduce(mean.whole)
        mean.whole.div_(self._divisor)
