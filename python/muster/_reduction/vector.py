"""The view of a gradient that an all-reduce needs: consecutive values, whichever tensors hold them.

Values that move between the host and a GPU are converted and added on the GPU. PyTorch would convert them on the CPU,
where a rank has one thread.
"""

from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from muster._reduction.wire_format import FLOAT32
from muster._tensors.memory import is_on_device

# The number of elements that move at a time. The GPU may have little memory left.
MOVED_BLOCK_SIZE = 1 << 20


class Vector(ABC):
    """The gradients of all parameters, which other values may follow."""

    def __init__(self, device: torch.device, num_gradients: int, length: int) -> None:
        self.device = device
        self.num_gradients = num_gradients
        self.length = length
        self.layout = FLOAT32
        """The dtypes in which the gradients are kept."""
        self.parameter_layout = FLOAT32
        """The dtypes in which they may arrive. Unlike ``layout``, this is the same on all ranks."""

    @abstractmethod
    def pieces(self, start: int, end: int) -> list[Tensor]:
        """Return the one-dimensional tensors that together hold a range."""

    def allocate(self, start: int, end: int) -> None:
        """Allocate the memory of a range on the current stream, if it has none yet."""
        self.pieces(start, end)

    def copy_to(self, target: Tensor, start: int) -> None:
        """Fill a tensor with the values from position ``start`` on."""
        pieces = self.pieces(start, start + len(target))
        if len(pieces) > 1 and all((piece.device, piece.dtype) == (target.device, target.dtype) for piece in pieces):
            torch.cat(pieces, out=target)
            return
        for piece, part in _pair(pieces, target):
            _copy_values(part, piece)

    def copy_from(self, source: Tensor, start: int) -> None:
        """Overwrite the values from position ``start`` on with a tensor, which may be rounded."""
        for piece, part in _pair(self.pieces(start, start + len(source)), source):
            _copy_values(piece, part)


class LazyTensors(Sequence[Tensor]):
    """Tensors that are created when they are first read."""

    def __init__(self, length: int, create: Callable[[int], Tensor]) -> None:
        self._length = length
        self._create = create
        self._created: dict[int, Tensor] | None = {}

    def free(self) -> None:
        self._created = None

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: Any) -> Any:
        if not 0 <= index < self._length:
            raise IndexError(index)
        assert self._created is not None, "the tensors were read after they were freed"
        if index not in self._created:
            self._created[index] = self._create(index)
        return self._created[index]


def cut(runs: Sequence[Tensor], starts: Sequence[int], start: int, end: int) -> list[Tensor]:
    """Return the pieces of a range. ``starts`` has the position of each run, and no other run is accessed."""
    pieces = []
    for number in range(bisect_right(starts, start) - 1, bisect_right(starts, end - 1)):
        run = runs[number]
        offset = starts[number]
        is_whole = start <= offset and offset + run.numel() <= end
        pieces.append(run if is_whole else run[max(0, start - offset) : end - offset])
    return pieces


def add_values(total: Tensor, addend: Tensor) -> None:
    """Add one contiguous float32 tensor to another. One of them may be on the host, and the other on a GPU."""
    if total.device == addend.device:
        total.add_(addend)
        return
    for total_block, addend_block in _blocks(total, addend):
        if is_on_device(total.device):
            total_block.add_(addend_block.to(total.device))
        else:
            total_block.copy_(total_block.to(addend.device).add_(addend_block))


def _copy_values(target: Tensor, source: Tensor) -> None:
    if target.dtype == source.dtype or target.device == source.device:
        target.copy_(source)
        return
    for target_block, source_block in _blocks(target, source):
        if is_on_device(target.device):
            target_block.copy_(source_block.to(target.device))
        else:
            target_block.copy_(source_block.to(target.dtype))


def _pair(pieces: Sequence[Tensor], whole: Tensor) -> Iterable[tuple[Tensor, Tensor]]:
    parts = [whole] if len(pieces) == 1 else whole.split_with_sizes(list(map(Tensor.numel, pieces)))
    return zip(pieces, parts, strict=True)


def _blocks(first: Tensor, second: Tensor) -> Iterable[tuple[Tensor, Tensor]]:
    return zip(first.view(-1).split(MOVED_BLOCK_SIZE), second.view(-1).split(MOVED_BLOCK_SIZE), strict=True)
