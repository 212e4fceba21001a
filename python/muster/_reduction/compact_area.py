"""An area that keeps half-precision gradients in their own dtype, until they are scaled or added in float32."""

import math
from collections.abc import Sequence
from itertools import accumulate, groupby

import torch
from torch import Tensor

from muster._reduction.gradient_area import Area, NamedParameters
from muster._reduction.vector import cut
from muster._tensors.memory import allocate_vector, num_values


class CompactArea(Area):
    """The unscaled gradients of one micro-batch. Positions are those of the same values in a ``GradientArea``."""

    def __init__(self, named: NamedParameters, buffers: Sequence[torch.Size], memory: Tensor | None = None) -> None:
        """``memory`` is the vector of a ``GradientArea`` to overwrite. Without it, the area allocates its own."""
        # Neighbors of one dtype are contiguous, so that one operation converts them.
        groups = groupby((parameter for _, parameter in named), key=lambda parameter: parameter.dtype)
        layout = [(dtype, [parameter.numel() for parameter in group]) for dtype, group in groups]
        self._sizes = [sizes for _, sizes in layout]
        self._starts = [0, *accumulate(map(sum, self._sizes))]
        lengths = [num_values([sum(sizes)], dtype) for dtype, sizes in layout]
        lengths.append(sum(map(math.prod, buffers)) + 1)
        if memory is None:
            memory = allocate_vector(sum(lengths), named[0][1].device)
        *chunks, self._tail = memory[: sum(lengths)].split_with_sizes(lengths)
        super().__init__(named, buffers, self._tail)
        runs = [chunk.view(dtype)[: sum(sizes)] for chunk, (dtype, sizes) in zip(chunks, layout, strict=True)]
        self._place_gradients(memory, runs, self._sizes)

    def store(self, gradients: Sequence[Tensor | None]) -> None:
        pairs = zip(gradients, self.views, strict=True)
        if any(gradient is not None and view.dtype not in (gradient.dtype, torch.float32) for gradient, view in pairs):
            # The program keeps more precise gradients, for example with `grad_dtype`. They must not be rounded.
            memory = self._tail.new_zeros(self._starts[-1])
            self._place_gradients(memory, memory.split_with_sizes(list(map(sum, self._sizes))), self._sizes)
        super().store(gradients)

    def pieces(self, start: int, end: int) -> list[Tensor]:
        return cut([*self._runs, self._tail], self._starts, start, end)

    def _defers_scaling(self) -> bool:
        return True
