"""The all-reduce of a column, one bucket at a time."""

import bisect
import itertools
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from muster._reduction.group import Group
from muster._reduction.reducer import Reducer, Views
from muster._reduction.schedule import Holdings

_BUCKET_SIZE = (16 << 20) // 4


class Vector:
    """Separate tensors as one vector, which is accessed one bucket at a time. Without tensors, it reads as zeros."""

    def __init__(self, tensors: Sequence[Tensor], starts: Sequence[int]) -> None:
        """``starts`` has the position of each tensor, and the end of the last. Only accessed tensors must exist."""
        self._parts = tensors
        self._starts = starts

    def read(self, start: int, bucket: Views) -> Views:
        if not self._parts:
            bucket.whole.zero_()
            return bucket
        pieces = self._pieces(start, start + len(bucket.whole))
        if pieces[0].device == bucket.whole.device:
            torch.cat(pieces, out=bucket.whole)
        else:
            bucket.whole.copy_(torch.cat(pieces))
        return bucket

    def write(self, start: int, values: Tensor) -> None:
        pieces = self._pieces(start, start + len(values))
        for piece, source in zip(pieces, values.split_with_sizes([len(piece) for piece in pieces]), strict=True):
            piece.copy_(source)

    def _pieces(self, start: int, end: int) -> list[Tensor]:
        pieces = []
        for index in range(bisect.bisect_right(self._starts, start) - 1, bisect.bisect_left(self._starts, end)):
            offset = self._starts[index]
            pieces.append(self._parts[index].view(-1)[max(0, start - offset) : end - offset])
        return pieces


class Buckets:
    """Reduces the buckets of one step. They are numbered from the end, as a backward pass usually completes them."""

    def __init__(self, group: Group, holdings: Holdings, sizes: Sequence[int], divisor: Tensor) -> None:
        self.group = group
        self.size = _BUCKET_SIZE
        self.sizes = sizes
        self._reducer = Reducer(group, holdings)
        self._divisor = divisor
        self._starts = [0, *itertools.accumulate(sizes)]
        self._bucket_starts = range(0, self._starts[-1], self.size)[::-1]

    def __len__(self) -> int:
        return len(self._bucket_starts)

    def vector(self, tensors: Sequence[Tensor] | None) -> Vector:
        """Return a gradient as a vector. None stands for zeros."""
        return Vector(() if tensors is None else tensors, self._starts)

    def read(self, number: int, vector: Vector) -> Views:
        """Copy a bucket to a buffer, which the next call overwrites."""
        start = self._bucket_starts[number]
        return vector.read(start, self._buffer(start))

    def reduce(self, number: int, terms: Iterable[Vector], mean: Vector) -> None:
        """Write a bucket of the mean, which may be one of this member's ``terms``."""
        start = self._bucket_starts[number]
        buffer = self._buffer(start)
        self._reducer.reduce((term.read(start, buffer) for term in terms), self._divisor, buffer)
        mean.write(start, buffer.whole)

    def _buffer(self, start: int) -> Views:
        length = min(self.size, self._starts[-1] - start)
        return self._reducer.scratch(length, torch.float32, self._divisor.device)
