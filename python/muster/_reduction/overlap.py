"""Starts the all-reduce during the backward pass of a rank's last shard.

A bucket is sent once the backward pass has produced all of its gradients. The inner loop may still change them
afterwards, with a second backward pass or through ``.grad``, or may change their weight with ``step.weigh``. The last
bucket therefore carries a flag that tells all ranks whether to repeat the all-reduce.
"""

from collections.abc import Callable, Collection, Sequence

import torch
from torch import Tensor

from muster._reduction.all_reduce import AllReduce, Term

# The values of the flag. The first is for a gradient that was not expected, and the second for any other change. The
# sum over all ranks shows whether the second occurred.
_NEW_GRADIENT = 1
CHANGED_BY_LOOP = 1 << 20

# The number of sums in a checksum. It is prime, so that it does not line up with the rows of a weight matrix.
_NUM_COLUMNS = 1021


class Overlap:
    """Watches the gradients of ``term``, whose factor is not known before the backward pass."""

    def __init__(
        self, all_reduce: AllReduce, term: Term, current_factor: Callable[[], float], used: Collection[int]
    ) -> None:
        """Only the ``used`` parameters are waited for. Others, such as those of a teacher model, get no gradient."""
        self._all_reduce = all_reduce
        self._term = term
        self._current_factor = current_factor
        area = term.area
        buckets = [bucket for bucket in all_reduce.buckets if bucket.has_gradients]
        # The buckets of each parameter, and the number of gradients that each bucket still waits for.
        self._buckets_of: list[range] = []
        self._num_missing = [0] * len(buckets)
        # The buckets are in reverse order: the last one starts at element 0.
        size = buckets[-1].end if buckets else 1
        start = 0
        for index, (_, parameter) in enumerate(area.named):
            end = start + parameter.numel()
            numbers = range(len(buckets) - 1 - (end - 1) // size, len(buckets) - start // size)
            is_expected = index in used and parameter.requires_grad and parameter.numel()
            self._buckets_of.append(numbers if is_expected else range(0))
            if not is_expected:
                area.views[index].zero_()
            for number in self._buckets_of[-1]:
                self._num_missing[number] += 1
            start = end
        self._flag_value = CHANGED_BY_LOOP
        self._checksums: list[Tensor] = []

    def on_gradient(self, index: int) -> None:
        """Record that a parameter's gradient is in the area, and send the buckets that are complete."""
        if not self._buckets_of[index]:
            self._flag_value = _NEW_GRADIENT
        for number in self._buckets_of[index]:
            self._num_missing[number] -= 1
        # Buckets are sent in order, and each one that was sent has a checksum.
        for number in range(len(self._checksums), len(self._num_missing)):
            if self._num_missing[number]:
                break
            if number == 0:
                self._term.factor = self._current_factor()
            self._checksums.append(self._checksum(number))
            self._all_reduce.start_next()

    def finish(self, factor: float) -> None:
        """Set the flag if the final gradients or their ``factor`` differ from what was sent."""
        flag = self._term.area.flag
        if not self._checksums:
            self._term.factor = factor
        elif factor != self._term.factor:
            flag.fill_(CHANGED_BY_LOOP)
        else:
            before = torch.cat(self._checksums)
            after = torch.cat([self._checksum(number) for number in range(len(self._checksums))])
            if len(before) == len(after):
                # An `if` on this comparison would wait for the device.
                flag.copy_((before != after).any() * self._flag_value)
            else:
                flag.fill_(CHANGED_BY_LOOP)

    def _checksum(self, number: int) -> Tensor:
        start, end, _ = self._all_reduce.buckets[number]
        return checksum(self._term.area.pieces(start, end))


def checksum(vectors: Sequence[Tensor]) -> Tensor:
    """Read each vector once, as a matrix of 64-bit integers. Returns the bytes of its column sums and of the remainder.

    A single sum would miss values that are reordered, and often changed signs.
    """
    parts = []
    for vector in vectors:
        data = vector.view(torch.uint8)
        start = -int(data.storage_offset()) % 8
        num_rows = max(0, len(data) - start) // (8 * _NUM_COLUMNS)
        end = start + num_rows * 8 * _NUM_COLUMNS
        parts += [data[:start], data[end:]]
        if num_rows:
            matrix = data[start:end].view(torch.int64).view(num_rows, _NUM_COLUMNS)
            # NumPy sums columns faster than PyTorch does on a CPU.
            sums = torch.from_numpy(matrix.numpy().sum(0)) if matrix.device.type == "cpu" else matrix.sum(0)
            parts.append(sums.view(torch.uint8))
    return torch.cat(parts)
