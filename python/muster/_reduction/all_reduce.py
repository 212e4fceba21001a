"""The all-reduce of one step's gradients among the programs, bucket by bucket on a background thread.

The ranks add the partial sums in the order of the fixed tree, and the backend only moves bytes. The result therefore
depends neither on the number of ranks nor on their machines, nor on the size of the buckets.
"""

import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from typing import NamedTuple

import torch

from muster._reduction.gradient_area import GradientArea
from muster._reduction.group import Group, GroupError
from muster._reduction.reducer import Reducer, Views
from muster._reduction.schedule import Holdings
from muster._reduction.summary import Summary
from muster._reduction.vector import Vector, add_values
from muster._reduction.wire_format import FLOAT32, DtypeLayout, WireFormat, agree_on_format
from muster._reduction.worker import Worker
from muster._tensors.checksum import ROW_LENGTH

# The elements of the smallest bucket. Larger ones consist of such parts. Each part has its own norm, so changing this
# would change the last bits of the reported gradient norm.
_BUCKET_SIZE = (16 << 20) // 4
# Each bucket costs the host the same time. But the last one cannot overlap with the backward pass, and the buffers
# take two or three buckets of memory. So a bucket grows with the model, up to 256 MiB.
_PREFERRED_NUM_BUCKETS = 32
_MAX_PARTS_PER_BUCKET = 16
# The all-reduces for which a vote on sending ahead holds. Reading the votes waits for the device.
_VOTE_INTERVAL = 64


class Bucket(NamedTuple):
    """A range of a vector."""

    start: int
    end: int
    # Whether it holds gradients, and not buffers or the flag.
    has_gradients: bool


def bucket_size(num_gradients: int) -> int:
    """Return the number of elements in a full bucket."""
    num_parts = math.ceil(num_gradients / (_PREFERRED_NUM_BUCKETS * _BUCKET_SIZE))
    return _BUCKET_SIZE * min(_MAX_PARTS_PER_BUCKET, max(1, num_parts))


def split_into_buckets(vector: Vector) -> list[Bucket]:
    """Return the buckets of a vector, in the order in which a backward pass usually completes them.

    They depend only on the parameters, so all ranks agree on them.
    """
    boundary = vector.num_gradients
    starts = range(0, boundary, _BUCKET_SIZE)
    size = bucket_size(boundary)

    def split(start: int, end: int, has_gradients: bool) -> list[Bucket]:
        return [Bucket(at, min(at + size, end), has_gradients) for at in range(start, end, size)]

    def end_of(part: int) -> int:
        return min(part + _BUCKET_SIZE, boundary)

    # A part that must travel in float32 would make its whole bucket do so.
    runs = [list(run) for _, run in groupby(starts, lambda part: vector.parameter_layout.dtype_of(part, end_of(part)))]
    gradients = [bucket for run in runs for bucket in split(run[0], end_of(run[-1]), has_gradients=True)]
    return gradients[::-1] + split(boundary, vector.length, has_gradients=False)


def create_summary(num_gradients: int, device: torch.device) -> Summary:
    """Return a summary that successive all-reduces can fill in."""
    return Summary(num_gradients, _BUCKET_SIZE, device)


@dataclass
class Term:
    """The partial sum of a tree node: ``vector``, with its gradients times ``factor``, plus each of ``addends``."""

    vector: Vector
    factor: float = 1.0
    addends: list[GradientArea] = field(default_factory=list)

    def read(self, bucket: Bucket, reducer: Reducer, scratch: Views | None = None) -> Views:
        """Return the values of a bucket. If they must be computed, that is done in ``scratch``, or in the reducer's."""
        is_scaled = bucket.has_gradients and self.factor != 1
        values = None
        if isinstance(self.vector, GradientArea) and self.vector.device == reducer.device:
            values = reducer.views(self.vector, bucket.start, bucket.end)
            if not (is_scaled or self.addends):
                return values
        scratch = scratch or reducer.scratch(bucket.end - bucket.start, torch.float32)
        if values is None:
            self.vector.copy_to(scratch.whole, bucket.start)
            values = scratch
        if is_scaled:
            torch.mul(values.whole, self.factor, out=scratch.whole)
            values = scratch
        for addend in self.addends:
            if addend.device == reducer.device:
                torch.add(values.whole, reducer.views(addend, bucket.start, bucket.end).whole, out=scratch.whole)
            else:
                add_values(scratch.whole.copy_(values.whole), addend.flat[bucket.start : bucket.end])
            values = scratch
        return values


class AllReduce:
    """One attempt to write the mean over all shards to ``result``. No other vector is changed."""

    def __init__(
        self,
        group: Group,
        worker: Worker,
        holdings: Holdings,
        terms: Sequence[Term],
        result: Vector,
        summary: Summary | None = None,
        divisor: int | None = None,
    ) -> None:
        """``holdings`` has the tree nodes of each rank, and ``terms`` has the sums of this rank's nodes.

        The vector of a term may be the result. ``divisor`` is the number of shards by default.
        """
        self.group = group
        self.result = result
        self.buckets = split_into_buckets(result)
        self._worker = worker
        self._terms = terms
        self._summary = summary
        self._may_use_half_precision = (
            result.parameter_layout.has_half_precision and group.size > 1 and not group.is_fast
        )
        self._format = WireFormat()
        if worker.reducer is None or worker.reducer.group is not group or worker.reducer.holdings != holdings:
            # If the mean travels rounded, each rank computes the checksum of its own rows.
            alignment = ROW_LENGTH if result.layout.has_half_precision else 1
            worker.reducer = Reducer(group, holdings, result.device, alignment)
        self._reducer = worker.reducer
        divisor = divisor or max(end for nodes in holdings for _, end in nodes)
        # CUDA divides by a Python number through its reciprocal, which rounds differently than the host copy does.
        self._divisor = torch.full((), divisor, dtype=torch.float32, device=result.device)
        self.num_started = 0
        # The buckets of the result that hold sums which were sent ahead.
        self._sent_ahead: set[Bucket] = set()
        if summary:
            worker.submit(summary.checksum.clear)

    def send_ahead(self, is_in_favor: bool) -> None:
        """Queue the first sum of each rank that holds several, which then waits in the memory of the result.

        All ranks must call this before their first bucket, or none. It has an effect only if all were in favor at the
        reducer's last vote. No term may then be in the result, and the first of several must be final.
        """
        if self.group.is_fast or not isinstance(self.result, GradientArea):
            return
        buckets = [it for it in self.buckets if it.has_gradients and self._reducer.can_send_ahead(it.end - it.start)]
        if not buckets:
            return
        if self._reducer.num_chances_to_send_ahead % _VOTE_INTERVAL == 0:
            self._worker.submit(partial(self._vote, is_in_favor))
        self._reducer.num_chances_to_send_ahead += 1
        self._worker.submit(partial(self._send_ahead, buckets, self.result))

    def start_next(self) -> None:
        """Queue the next bucket, with the terms as they are now. Its values must not change until :meth:`join`."""
        terms = [replace(term) for term in self._terms]
        if self.num_started == 0 and self._may_use_half_precision:
            is_one_shard = len(terms) == 1 and not terms[0].addends
            layout, factor = (terms[0].vector.layout, terms[0].factor) if is_one_shard else (FLOAT32, 1.0)
            self._worker.submit(partial(self._agree_on_format, layout, factor))
        bucket = self.buckets[self.num_started]
        # The mean is used on the caller's stream, so that is where its memory must be allocated.
        self.result.allocate(bucket.start, bucket.end)
        self._worker.submit(partial(self._reduce, bucket, terms))
        self.num_started += 1

    def start_remaining(self) -> None:
        """Queue all buckets that have not been started."""
        while self.num_started < len(self.buckets):
            self.start_next()

    def wait_for_calls(self, timeout_s: float) -> bool:
        """Return whether the backend has been called for all started buckets within a time."""
        return self._worker.wait(timeout_s)

    def cancel(self) -> None:
        """Abort the group, and wait until the started buckets have ended."""
        self.group.abort()
        with suppress(GroupError):
            self._worker.join(self.group)

    def join(self) -> None:
        """Reduce the remaining buckets. Later work on the current stream sees the result and its summary."""
        self.start_remaining()
        if self._summary:
            self._worker.submit(partial(self._finish_digest, self._summary))
        self._worker.join(self.group)

    def gradient_bytes(self, first_bucket: int = 0) -> int:
        """Return the size of the gradients in the buckets from a number on, as they were sent."""
        ranges = [(start, end) for start, end, has_gradients in self.buckets[first_bucket:] if has_gradients]
        return sum(
            (end - start) * torch.finfo(self._format.sums.dtype_of(start, end)).bits // 8 for start, end in ranges
        )

    def _agree_on_format(self, layout: DtypeLayout, factor: float) -> None:
        self._format = agree_on_format(self.group, layout, factor, self.result.layout, self.result.device)

    def _vote(self, is_in_favor: bool) -> None:
        votes = self.group.all_gather(torch.full((1,), is_in_favor, dtype=torch.float32, device=self.result.device))
        self._reducer.sends_ahead = all(votes.flatten().tolist())
        self.group.check()

    def _send_ahead(self, buckets: Sequence[Bucket], result: GradientArea) -> None:
        if not self._reducer.sends_ahead:
            return
        for bucket in buckets:
            first_sum = self._terms[0].read(bucket, self._reducer) if len(self._terms) > 1 else None
            self._reducer.send_ahead(first_sum, storage=self._reducer.views(result, bucket.start, bucket.end).whole)
        self._sent_ahead.update(buckets)

    def _reduce(self, bucket: Bucket, terms: Sequence[Term]) -> None:
        start, end, has_gradients = bucket
        summary = self._summary if has_gradients else None
        if isinstance(self.result, GradientArea):
            mean = self._reducer.views(self.result, start, end)
        else:
            mean = self._reducer.scratch(end - start, self._format.mean.dtype_of(start, end))
        if self.group.size == 1 and len(terms) == 1:
            torch.div(terms[0].read(bucket, self._reducer, scratch=mean).whole, self._divisor, out=mean.whole)
        elif self.group.is_fast:
            self._reduce_in_any_order(bucket, terms, mean)
        else:
            self._reduce_in_order(bucket, terms, mean)
        if summary and isinstance(self.result, GradientArea):
            summary.checksum.read_range(self.result.gradients, start, end)
        elif summary and not self._format.mean.has_half_precision:
            summary.checksum.read(mean.whole, start)
        values = mean.whole
        if not isinstance(self.result, GradientArea):
            if (dtype := self.result.layout.dtype_of(start, end)) != values.dtype:
                values = self._reducer.scratch(end - start, dtype).whole.copy_(values)
            self.result.copy_from(values, start)
        if summary:
            summary.add_norms(values, start, self.result.layout)

    def _reduce_in_order(self, bucket: Bucket, terms: Sequence[Term], mean: Views) -> None:
        length = bucket.end - bucket.start
        dtype = self._format.sums.dtype_of(bucket.start, bucket.end)
        if dtype == torch.float32:
            # Each sum is sent before the next is read, and all before the mean is written.
            scratch = mean if mean.whole.dtype == dtype else self._reducer.scratch(length, dtype)
            sums = (term.read(bucket, self._reducer, scratch) for term in terms)
            total = self._reducer.reduce_scatter(sums, length, mean.whole if bucket in self._sent_ahead else None)
        else:
            (term,) = terms
            assert self._format.factors is not None
            gradient = self._reducer.scratch(length, dtype)
            term.vector.copy_to(gradient.whole, bucket.start)
            total = self._reducer.reduce_scatter_unscaled(gradient, self._format.factors)
        if self._format.mean.has_half_precision:
            # Only this rank has its slice of the mean in float32.
            mean.own[-1].copy_(total.div_(self._divisor))
            if self._summary and bucket.has_gradients:
                self._summary.checksum.read(total, bucket.start + self._reducer.own_offset(length))
        else:
            torch.div(total, self._divisor, out=mean.own[-1])
        self._reducer.all_gather(mean)

    def _reduce_in_any_order(self, bucket: Bucket, terms: Sequence[Term], mean: Views) -> None:
        # A term that is already in the result must be read before the result is written.
        terms = sorted(terms, key=lambda term: term.vector is not self.result)
        if terms:
            mean.whole.copy_(terms[0].read(bucket, self._reducer, scratch=mean).whole)
        else:
            mean.whole.zero_()
        for term in terms[1:]:
            scratch = Views(torch.empty_like(mean.whole), targets=[], own=[])
            mean.whole.add_(term.read(bucket, self._reducer, scratch).whole)
        self.group.all_reduce(mean.whole)
        mean.whole.div_(self._divisor)

    def _finish_digest(self, summary: Summary) -> None:
        halves = summary.checksum.finish()
        if self._format.mean.has_half_precision:
            # The terms of separate rows add up to the checksum of the whole.
            terms = self.group.all_gather(halves).view(torch.int64)
            halves = terms.sum(0).view(torch.int32)
        summary.digest.copy_(halves)
