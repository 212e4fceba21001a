"""The all-reduce of one step's gradients among the programs, bucket by bucket on a background thread.

The ranks add the partial sums in the order of the fixed tree, and the backend only moves bytes. The result therefore
depends neither on the number of ranks nor on their machines.
"""

import queue
import threading
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from muster._reduction.gradient_area import Area, GradientArea
from muster._reduction.group import Group
from muster._reduction.reducer import Reducer, Views
from muster._reduction.schedule import Holdings
from muster._tensors.checksum import VectorChecksum

# This is also the length of a part of a `VectorChecksum`.
_BUCKET_SIZE = (16 << 20) // 4
_STUCK_POLL_INTERVAL_S = 0.5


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


class Worker:
    """Runs tasks in order on a thread, and on a GPU also on a stream of its own."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device) if device.type == "cuda" else None
        self._tasks: queue.Queue[tuple[Callable[[], None], torch.cuda.Event | None]] = queue.Queue()
        self._error: Exception | None = None
        # The reducer of the latest all-reduce. Its buffers belong to this worker's stream.
        self.reducer: Reducer | None = None
        threading.Thread(target=self._run, name="muster-reduce", daemon=True).start()

    def submit(self, task: Callable[[], None]) -> None:
        """Run ``task`` after the work that is queued on the current stream. After an error, tasks are skipped."""
        event = None if self._stream is None else self._current_stream().record_event()
        self._tasks.put((task, event))

    def join(self, group: Group) -> None:
        """Order later work on the current stream after all tasks, which use ``group``. Raises their error, if any."""
        with self._tasks.all_tasks_done:
            while self._tasks.unfinished_tasks:
                if not self._tasks.all_tasks_done.wait(_STUCK_POLL_INTERVAL_S):
                    group.check_abort()
        if self._stream is not None:
            self._current_stream().wait_stream(self._stream)
        # In a local variable, the error would form a cycle with its traceback, which refers to the tasks' buffers.
        try:
            if self._error is not None:
                raise self._error
        finally:
            self._error = None

    def _current_stream(self) -> torch.cuda.Stream:
        return torch.cuda.current_stream(self._device)

    def _run(self) -> None:
        with nullcontext() if self._stream is None else torch.cuda.stream(self._stream):
            while True:
                self._run_task(*self._tasks.get())
                self._tasks.task_done()

    def _run_task(self, task: Callable[[], None], event: torch.cuda.Event | None) -> None:
        try:
            if self._error is None:
                if self._stream is not None and event is not None:
                    self._stream.wait_event(event)
                task()
        except Exception as error:
            self._error = error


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
        if worker.reducer is None or worker.reducer.group is not group or worker.reducer.holdings != holdings:
            worker.reducer = Reducer(group, holdings)
        self._reducer = worker.reducer
        num_shards = max(end for nodes in holdings for _, end in nodes)
        # CUDA divides by a Python number through its reciprocal, which rounds differently than the host copy does.
        self._divisor = torch.full((), num_shards, dtype=torch.float32, device=result.device)
        self._norms = torch.zeros(len(self.buckets), dtype=torch.float32, device=result.device)
        self.num_started = 0

    def start_next(self) -> None:
        """Queue the next bucket. Its inputs must not change until :meth:`join`."""
        if not isinstance(self.result, GradientArea):
            # The mean is used on the caller's stream, so that is where its memory must be allocated.
            start, end, _ = self.buckets[self.num_started]
            self.result.pieces(start, end)
        self._worker.submit(partial(self._reduce, self.num_started))
        self.num_started += 1

    def join(self) -> Tensor:
        """Reduce the remaining buckets. Returns the norm of the mean gradient in each bucket."""
        while self.num_started < len(self.buckets):
            self.start_next()
        self._worker.join(self.group)
        return self._norms

    def _reduce(self, number: int) -> None:
        bucket = self.buckets[number]
        if isinstance(self.result, GradientArea):
            mean = self._reducer.views(self.result, bucket.start, bucket.end)
        else:
            mean = self._reducer.scratch(bucket.end - bucket.start, like=self._divisor)
        sums = (term.read(bucket, self._reducer, scratch=mean) for term in self._terms)
        if self.group.size == 1 and len(self._terms) == 1:
            torch.div(next(sums).whole, self._divisor, out=mean.whole)
        elif self._is_fast:
            self._reduce_in_any_order(bucket, mean)
        else:
            self._reducer.reduce(sums, self._divisor, mean)
        if bucket.has_gradients:
            torch.linalg.vector_norm(mean.whole, out=self._norms[number])
        if not isinstance(self.result, GradientArea):
            if self._checksum and bucket.has_gradients:
                self._checksum.read_part(mean.whole, bucket.start)
            self.result.copy_from(mean.whole, bucket.start)
        elif self._checksum and bucket.has_gradients:
            self._checksum.read(self.result.gradients, self.result.checksum_parts, bucket.start, bucket.end)

    def _reduce_in_any_order(self, bucket: Bucket, mean: Views) -> None:
        if self._terms:
            mean.whole.copy_(self._terms[0].read(bucket, self._reducer, scratch=mean).whole)
        else:
            mean.whole.zero_()
        for term in self._terms[1:]:
            scratch = Views(torch.empty_like(mean.whole), targets=[], own=[])
            mean.whole.add_(term.read(bucket, self._reducer, scratch).whole)
        self.group.all_reduce(mean.whole)
        mean.whole.div_(self._divisor)
