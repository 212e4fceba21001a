"""The parts that every overlap of the all-reduce with a backward pass needs.

Gradients are sent as soon as the last backward pass of a step has produced them. The inner loop may still change them
afterwards, with a second backward pass or through ``.grad``, or may change their weight with ``step.weigh``. Checksums
detect that, and the ranks then repeat the all-reduce.
"""

from bisect import bisect_right
from collections.abc import Collection, Sequence
from itertools import chain
from typing import Literal, NamedTuple

import torch
from torch import Tensor

from muster._checks.warnings import Warnings

# The values of the flag with which a rank asks for a repetition. The first is for a gradient that was not expected, and
# the second for any other change. The sum over all ranks shows whether the second occurred.
NEW_GRADIENT = 1
CHANGED_BY_LOOP = 1 << 20

# The number of steps without overlap after one whose all-reduce had to be repeated.
_BACKOFF_STEPS = 1000
# The number of sums in a checksum. It is prime, so that it does not line up with the rows of a weight matrix.
_NUM_COLUMNS = 1021

Obstacle = Literal["shared_memory", "changed_gradient", "device_memory"]


class Traffic(NamedTuple):
    """The bytes of a rank's gradient in the last all-reduce, and those that no backward pass has hidden."""

    gradient_bytes: int
    late_bytes: int
    obstacle: Obstacle | None


class Backoff:
    """Suspends the overlap for a loop that changes its gradients late, because each attempt sends them twice."""

    def __init__(self, warnings: Warnings) -> None:
        self._warnings = warnings
        self._num_steps = 0

    @property
    def is_active(self) -> bool:
        return self._num_steps > 0

    def begin(self) -> None:
        self._num_steps = _BACKOFF_STEPS
        self._warnings.warn(
            "overlap",
            "the inner loop changes gradients or their weight after a backward pass, so communication cannot overlap"
            " with it; call step.weigh before backward(), and backward() once per micro-batch; checkpoint a module that"
            " is used twice with use_reentrant=False",
            kind="speed",
        )

    def count_step(self) -> None:
        self._num_steps = max(0, self._num_steps - 1)


class ReadyBuckets:
    """Finds the buckets that have all of their gradients. They are numbered from the end, and get ready in order."""

    def __init__(self, sizes: Sequence[int], expected: Collection[int], bucket_starts: Sequence[int]) -> None:
        """Only the ``expected`` parameters are waited for. Others, such as those of a teacher, get no gradient."""
        num_buckets = len(bucket_starts)
        ascending = bucket_starts[::-1]
        self._num_missing = [0] * num_buckets
        self._buckets_of: dict[int, range] = {}
        start = 0
        for index, size in enumerate(sizes):
            end = start + size
            if index in expected:
                first = num_buckets - bisect_right(ascending, end - 1)
                last = num_buckets - bisect_right(ascending, start)
                self._buckets_of[index] = range(first, last + 1) if size else range(0)
                for number in self._buckets_of[index]:
                    self._num_missing[number] += 1
            start = end
        self._num_ready = 0
        self.flag = CHANGED_BY_LOOP
        """The value of the flag, if a bucket turns out to have changed."""

    def on_gradient(self, index: int) -> range:
        """Record a parameter's gradient. Returns the buckets that have become ready."""
        if index not in self._buckets_of:
            self.flag = NEW_GRADIENT
        for number in self._buckets_of.get(index, ()):
            self._num_missing[number] -= 1
        first = self._num_ready
        while self._num_ready < len(self._num_missing) and not self._num_missing[self._num_ready]:
            self._num_ready += 1
        return range(first, self._num_ready)


def checksum(vectors: Sequence[Tensor]) -> Tensor:
    """Read each vector once, as a matrix of 64-bit integers. Returns its column sums and its incomplete row.

    A single sum would miss values that are reordered, and often changed signs.
    """
    parts = []
    for words in chain.from_iterable(map(_as_words, vectors)):
        rest = words.numel() % _NUM_COLUMNS
        parts.append(words[words.numel() - rest :])
        if words.numel() > rest:
            matrix = words.unfold(0, _NUM_COLUMNS, _NUM_COLUMNS)
            # NumPy sums columns faster than PyTorch does on a CPU.
            parts.append(torch.from_numpy(matrix.numpy().sum(0)) if matrix.device.type == "cpu" else matrix.sum(0))
    return torch.cat(parts)


def _as_words(vector: Tensor) -> list[Tensor]:
    """Return the complete words, and then any incomplete one. They do not depend on where the vector is in memory."""
    per_word = 8 // vector.element_size()
    # A single element counts as contiguous with any stride.
    if vector.storage_offset() % per_word or vector.stride(0) != 1:
        vector = vector.clone(memory_format=torch.contiguous_format)
    if (rest := vector.numel() % per_word) == 0:
        return [vector.view(torch.int64)]
    return [vector[:-rest].view(torch.int64), vector[-rest:].view(torch.int16).long()]
