"""The all-reduce of one step's gradients among the programs, bucket by bucket on a background thread.

Each rank owns one slice of a bucket. It receives that slice of every partial sum, adds them in the order of the fixed
tree, and sends the mean to all ranks. The backend only moves bytes, so the result does not depend on the number of
ranks. With one partial sum per rank, the traffic equals that of a ring all-reduce.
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

from muster._host.tree import Node, children
from muster._reduction.gradient_area import GradientArea
from muster._reduction.group import Group

_BUCKET_SIZE = (16 << 20) // 4


class Bucket(NamedTuple):
    """A range of a gradient area."""

    start: int
    end: int
    # Whether it holds gradients, and not buffers or the flag.
    has_gradients: bool


def split_into_buckets(area: GradientArea) -> list[Bucket]:
    """Return the buckets of an area, in the order in which a backward pass usually completes them."""

    def split(start: int, end: int, has_gradients: bool) -> list[Bucket]:
        return [Bucket(at, min(at + _BUCKET_SIZE, end), has_gradients) for at in range(start, end, _BUCKET_SIZE)]

    boundary = len(area.gradients)
    gradients = split(0, boundary, has_gradients=True)
    return gradients[::-1] + split(boundary, len(area.flat), has_gradients=False)


@dataclass
class Term:
    """The partial sum of a tree node: ``area``, with its gradients times ``factor``, plus each of ``addends``."""

    area: GradientArea
    factor: float = 1.0
    addends: list[GradientArea] = field(default_factory=list)

    def read(self, bucket: Bucket) -> Tensor:
        """Return the values of a bucket, without changing any area."""
        values = original = self.area.flat[bucket.start : bucket.end]
        if bucket.has_gradients and self.factor != 1:
            values = values * self.factor
        for addend in self.addends:
            other = addend.flat[bucket.start : bucket.end]
            values = values + other if values is original else values.add_(other)
        return values


class Worker:
    """Runs tasks in order on a thread, and on a GPU also on a stream of its own."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device) if device.type == "cuda" else None
        self._tasks: queue.Queue[tuple[Callable[[], None], torch.cuda.Event | None]] = queue.Queue()
        self._error: Exception | None = None
        threading.Thread(target=self._run, name="muster-reduce", daemon=True).start()

    def submit(self, task: Callable[[], None]) -> None:
        """Run ``task`` after the work that is queued on the current stream. After an error, tasks are skipped."""
        event = None if self._stream is None else self._current_stream().record_event()
        self._tasks.put((task, event))

    def join(self) -> None:
        """Order later work on the current stream after all tasks, and raise their error, if there was one."""
        self._tasks.join()
        if self._stream is not None:
            self._current_stream().wait_stream(self._stream)
        error, self._error = self._error, None
        if error is not None:
            raise error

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
        holdings: Sequence[Sequence[Node]],
        terms: Sequence[Term],
        result: GradientArea,
        is_fast: bool,
    ) -> None:
        """``holdings`` has the tree nodes of each rank, and ``terms`` has the sums of this rank's nodes."""
        self.group, self.result, self.buckets = group, result, split_into_buckets(result)
        self._worker, self._holdings, self._terms, self._is_fast = worker, holdings, terms, is_fast
        self._num_shards = max(end for nodes in holdings for _, end in nodes)
        # CUDA divides by a Python number through its reciprocal, which rounds differently than the host copy does.
        self._divisor = torch.full((), self._num_shards, dtype=torch.float32, device=result.flat.device)
        self._norms = torch.zeros(len(self.buckets), dtype=torch.float32, device=result.flat.device)
        self.num_started = 0

    def start_next(self) -> None:
        """Queue the next bucket. Its inputs must not change until :meth:`join`."""
        self._worker.submit(partial(self._reduce, self.num_started))
        self.num_started += 1

    def join(self) -> Tensor:
        """Reduce the remaining buckets. Returns the norm of the mean gradient in each bucket."""
        while self.num_started < len(self.buckets):
            self.start_next()
        self._worker.join()
        return self._norms

    def _reduce(self, number: int) -> None:
        bucket = self.buckets[number]
        mean = self.result.flat[bucket.start : bucket.end]
        sums = [term.read(bucket) for term in self._terms]
        if self._is_fast:
            if sums:
                mean.copy_(sums[0])
            else:
                mean.zero_()
            for values in sums[1:]:
                mean.add_(values)
            self.group.all_reduce(mean)
            mean.div_(self._divisor)
        else:
            self._reduce_in_tree_order(sums, mean)
        if bucket.has_gradients:
            self._norms[number].copy_(torch.linalg.vector_norm(mean))

    def _reduce_in_tree_order(self, sums: Sequence[Tensor], mean: Tensor) -> None:
        group = self.group
        slices = mean.tensor_split(group.size)
        slices_of_sums = [values.tensor_split(group.size) for values in sums]
        own = slices[group.rank]
        local = {
            node: parts[group.rank] for node, parts in zip(self._holdings[group.rank], slices_of_sums, strict=True)
        }
        received: dict[Node, Tensor] = {}
        for index in range(max(map(len, self._holdings))):
            outputs: list[Tensor | None] = [None] * group.size
            for peer, nodes in enumerate(self._holdings):
                if peer != group.rank and index < len(nodes):
                    # The first slice is received in place.
                    outputs[peer] = received[nodes[index]] = torch.empty_like(own) if received else own
            group.exchange(outputs, slices_of_sums[index] if index < len(sums) else ())
        total, _ = _sum_tree((0, self._num_shards), local, received)
        torch.div(total, self._divisor, out=own)
        group.exchange(slices, [own] * group.size)


def _sum_tree(node: Node, local: dict[Node, Tensor], received: dict[Node, Tensor]) -> tuple[Tensor, bool]:
    """Return the sum of a node, and whether it may be overwritten. The ``received`` sums may be."""
    if node in local:
        return local[node], False
    if node in received:
        return received[node], True
    (left, owns_left), (right, owns_right) = (_sum_tree(child, local, received) for child in children(node))
    if owns_left:
        return torch.add(left, right, out=left), True
    return torch.add(left, right, out=right if owns_right else None), True
