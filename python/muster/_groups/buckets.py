"""A member's gradient as the vector that the all-reduce divides into buckets."""

from collections.abc import Sequence
from itertools import accumulate

import torch
from torch import Tensor

from muster._reduction.vector import LazyTensors, Vector, cut


class TensorList(Vector):
    """One contiguous float32 tensor for each of ``shapes``. Without ``tensors``, it reads as zeros.

    The last ``num_counters`` elements are not gradients, and are sent after the backward pass.
    """

    def __init__(
        self, shapes: Sequence[torch.Size], tensors: Sequence[Tensor] | None, device: torch.device, num_counters: int
    ) -> None:
        self.sizes = [shape.numel() for shape in shapes]
        self._starts = [0, *accumulate(self.sizes)]
        super().__init__(device, num_gradients=self._starts[-1] - num_counters, length=self._starts[-1])
        self.tensors = tensors or ()
        self._runs = LazyTensors(len(shapes), lambda index: (tensors or ())[index].view(-1))

    def pieces(self, start: int, end: int) -> list[Tensor]:
        return cut(self._runs, self._starts, start, end)

    def copy_to(self, target: Tensor, start: int) -> None:
        if self.tensors:
            super().copy_to(target, start)
        else:
            target.zero_()
