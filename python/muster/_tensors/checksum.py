"""A fast 64-bit checksum of float32 gradients, which is computed on their device.

The values are read as a matrix of 64-bit words. The sum of each row and of each column is multiplied by its own odd
key, and the products are added with wraparound. The terms of separate rows therefore add up to that of the whole.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from muster._tensors.memory import is_on_device

# The digest of a gradient with NaN or infinite values.
NOT_FINITE = "non-finite"

ROW_LENGTH = 1024
# A whole vector is read in parts of this many rows, because a strict checksum copies them.
_PART_HEIGHT = 4096
_CPU_BLOCK_WORDS = 1 << 16
# Wider matrices, such as those of stacked experts, have so few rows that their columns' keys and sums would take about
# as much memory as their values. These are recomputed for each checksum, in blocks.
_MAX_STORED_WIDTH = 1 << 18
_BLOCK_WIDTH = 1 << 22
_FACTOR = 0x5851F42D4C957F2D
_LOW_HALF = (1 << 32) - 1


class MatrixChecksum:
    """The checksum of several contiguous float32 matrices.

    Args:
        shapes: The numbers of rows and columns of each matrix.
        origins: For each matrix, a number that tells it from the others, and the index of its first row.
        is_strict: Whether each value gets a word of its own. That takes a copy, but two flipped signs cannot cancel.
    """

    def __init__(
        self,
        shapes: Sequence[tuple[int, int]],
        origins: Sequence[tuple[int, int]],
        device: torch.device,
        is_strict: bool = False,
    ) -> None:
        rows = []
        columns = []
        self._widths = [width if is_strict or width % 2 else width // 2 for _, width in shapes]
        self._seeds = [seed for seed, _ in origins]
        for (height, _), width, (seed, first_row) in zip(shapes, self._widths, origins, strict=True):
            rows.append(torch.arange(height, device=device) + seed + first_row)
            columns.append(~(torch.arange(width if width <= _MAX_STORED_WIDTH else 0, device=device) + seed))
        self._keys = _to_keys_(torch.cat([*rows, *columns, torch.arange(0, device=device)]))
        self._sums = torch.zeros_like(self._keys)
        widest = max((width for width in self._widths if width > _MAX_STORED_WIDTH), default=0)
        self._block_offsets = torch.arange(min(widest, _BLOCK_WIDTH), device=device)
        # The terms of the wide matrices' columns.
        self._terms: list[Tensor] = []
        parts = self._sums.split_with_sizes([len(part) for part in rows + columns])
        self._outputs = list(zip(parts[: len(rows)], parts[len(rows) :], strict=True))
        self._row_sums = self._sums[: sum(map(len, rows))]

    def __call__(self, matrices: Sequence[Tensor]) -> Tensor:
        for index, values in enumerate(matrices):
            self.read(index, values)
        return self.finish()

    def read(self, index: int, values: Tensor) -> None:
        """Sum the rows and the columns of one matrix."""
        if not values.numel():
            return
        rows, columns = self._outputs[index]
        words = _as_words(values, len(rows), self._widths[index])
        if len(columns):
            _sum_rows_and_columns(words, rows, columns)
            return
        torch.sum(words, dim=1, out=rows)
        for number, block in enumerate(words.split(_BLOCK_WIDTH, dim=1)):
            indices = ~(self._seeds[index] + number * _BLOCK_WIDTH) - self._block_offsets[: block.shape[1]]
            self._terms.append(_to_keys_(indices).mul_(block.sum(dim=0)).sum(0, keepdim=True))

    def clear(self) -> None:
        """Prepare for :meth:`add_rows`. Rows that are never added count as zeros."""
        self._sums.zero_()

    def add_rows(self, index: int, first_row: int, values: Tensor) -> None:
        """Read some rows of one matrix, given with its number of columns."""
        rows, columns = self._outputs[index]
        height = len(values)
        sums = torch.empty_like(columns)
        _sum_rows_and_columns(_as_words(values, height, len(columns)), rows[first_row : first_row + height], sums)
        columns.add_(sums)

    def finish(self) -> Tensor:
        """Return the two halves of the checksum, once all matrices are read. This does not wait for the device."""
        _fold_(self._row_sums)
        total = self._sums.mul_(self._keys).sum(0, keepdim=True)
        if self._terms:
            total += torch.cat(self._terms).sum()
            self._terms = []
        return total.view(torch.int32)


class VectorChecksum:
    """The checksum of a vector. Unless it is strict, it equals that of the rank's Rust module ``digest``."""

    def __init__(self, length: int, device: torch.device, is_strict: bool = False) -> None:
        self._checksum = MatrixChecksum([(length // ROW_LENGTH + 1, ROW_LENGTH)], [(0, 0)], device, is_strict)
        self._last_row = torch.zeros(1, ROW_LENGTH, dtype=torch.float32, device=device)

    def __call__(self, vector: Tensor) -> Tensor:
        self.clear()
        part_length = _PART_HEIGHT * ROW_LENGTH
        for start in range(0, len(vector), part_length):
            self.read(vector[start : start + part_length], start)
        return self.finish()

    def clear(self) -> None:
        """Prepare for reading a vector. Rows that are never read count as zeros."""
        self._checksum.clear()

    def read(self, values: Tensor, start: int) -> None:
        """Read the rows from position ``start`` on. Only the vector's last row may be incomplete."""
        first_row, offset = divmod(start, ROW_LENGTH)
        assert offset == 0
        height, rest = divmod(len(values), ROW_LENGTH)
        if height:
            self._checksum.add_rows(0, first_row, values[: height * ROW_LENGTH].view(height, ROW_LENGTH))
        if rest:
            self._last_row[0, :rest] = values[-rest:]
            self._checksum.add_rows(0, first_row + height, self._last_row)

    def read_range(self, vector: Tensor, start: int, end: int) -> None:
        """Read the rows that begin in a range of the vector. All values from ``start`` on must be final."""
        first = start + -start % ROW_LENGTH
        self.read(vector[first : end + -end % ROW_LENGTH], first)

    def finish(self) -> Tensor:
        """Return the two halves of the checksum of what has been read."""
        return self._checksum.finish()


def to_integer(halves: Sequence[float]) -> int:
    """Join the halves of a checksum. Unlike the whole, they can be read from a device together with other floats."""
    low, high = (int(half) & _LOW_HALF for half in halves)
    return high << 32 | low


def _as_words(values: Tensor, height: int, width: int) -> Tensor:
    vector = values.view(-1).view(torch.int32)
    if len(vector) == height * width:
        return vector.view(height, width).long()
    aligned = vector.clone() if vector.storage_offset() % 2 else vector
    return aligned.view(torch.int64).view(height, width)


def _sum_rows_and_columns(words: Tensor, rows: Tensor, columns: Tensor) -> None:
    if is_on_device(words.device) or words.numel() <= _CPU_BLOCK_WORDS:
        torch.sum(words, dim=1, out=rows)
        torch.sum(words, dim=0, out=columns)
        return
    # The CPU kernel walks down the columns, which is fast only in the cache.
    height = max(1, _CPU_BLOCK_WORDS // len(columns))
    columns.zero_()
    for block, sums in zip(words.split(height), rows.split(height), strict=True):
        torch.sum(block, dim=1, out=sums)
        columns += block.sum(dim=0)


def _to_keys_(indices: Tensor) -> Tensor:
    """Replace indices with odd factors."""
    return _fold_(_fold_(indices.mul_(_FACTOR)).mul_(_FACTOR)).bitwise_or_(1)


def _fold_(words: Tensor) -> Tensor:
    """Mix the high half of each word into its low half, since a product only carries differences upwards."""
    return words.bitwise_xor_((words >> 32).bitwise_and_(_LOW_HALF))
