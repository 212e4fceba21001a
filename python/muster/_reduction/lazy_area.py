"""The area of a job without master weights, which takes the same memory as the gradients of a plain loop."""

import math
from collections.abc import Sequence
from itertools import accumulate

import torch
from torch import Tensor

from muster._reduction.gradient_area import Area, NamedParameters
from muster._reduction.vector import LazyTensors, cut
from muster._reduction.wire_format import DtypeLayout
from muster._tensors.memory import like


class LazyArea(Area):
    """One tensor per parameter, which is allocated on first use, and freed with the area.

    The backward pass has freed activations by then. Gradients of bfloat16 parameters stay in bfloat16, also while the
    micro-batches of a shard are accumulated. Positions are those of the same values in a ``GradientArea``.
    """

    def __init__(self, named: NamedParameters, buffers: Sequence[torch.Size], device: torch.device) -> None:
        self._tail = torch.zeros(sum(map(math.prod, buffers)) + 1, dtype=torch.float32, device=device)
        super().__init__(named, buffers, self._tail)
        parameters = [parameter for _, parameter in named]
        self._starts = [0, *accumulate(parameter.numel() for parameter in parameters)]
        # These functions must not refer to the area, because a cycle would delay collecting it.
        addresses: set[int] = set()
        dtypes = [_stored_dtype(parameter) for parameter in parameters]
        runs = LazyTensors(len(dtypes), lambda index: _allocate(parameters[index], dtypes[index], device, addresses))
        views = LazyTensors(len(parameters), lambda index: like(parameters[index], runs[index]))
        self._tensors = runs, views
        # An overlap reads or writes each bucket up to five times.
        self._pieces: dict[tuple[int, int], list[Tensor]] = {}
        self._run_addresses = addresses
        self._runs = self._blocks = runs
        self.views = views
        self.layout = DtypeLayout(zip(map(Tensor.numel, parameters), dtypes, strict=True))

    def free(self) -> None:
        """Free the memory now, even if the traceback of a failed all-reduce still refers to the area."""
        for tensors in self._tensors:
            tensors.free()
        self._pieces.clear()

    def pieces(self, start: int, end: int) -> list[Tensor]:
        if (start, end) not in self._pieces:
            boundary = self.num_gradients
            pieces = cut(self._runs, self._starts, start, min(end, boundary)) if start < boundary else []
            if end > boundary:
                pieces.append(self._tail[max(0, start - boundary) : end - boundary])
            self._pieces[start, end] = pieces
        return self._pieces[start, end]

    def gradient(self, index: int) -> Tensor:
        return super().gradient(index).to(_gradient_dtype(self.named[index][1]))

    def _add_gradient(self, total: Tensor, gradient: Tensor, factor: float) -> None:
        values = gradient.to(total.device)
        # On a CPU, `add_` would round its `alpha` to bfloat16.
        total.add_(values if factor == 1 else values.to(total.dtype) * factor)

    def _defers_scaling(self) -> bool:
        return True

    def _contains(self, tensor: Tensor) -> bool:
        return tensor.data_ptr() - tensor.storage_offset() * tensor.element_size() in self._run_addresses


def _gradient_dtype(parameter: Tensor) -> torch.dtype:
    return getattr(parameter, "grad_dtype", None) or parameter.dtype


def _stored_dtype(parameter: Tensor) -> torch.dtype:
    # A float16 gradient could overflow once it is multiplied by its weight, such as its number of tokens.
    is_bfloat16 = parameter.dtype == _gradient_dtype(parameter) == torch.bfloat16
    return torch.bfloat16 if is_bfloat16 else torch.float32


def _allocate(parameter: Tensor, dtype: torch.dtype, device: torch.device, addresses: set[int]) -> Tensor:
    run = torch.empty(parameter.numel(), dtype=dtype, device=device)
    addresses.add(run.data_ptr())
    return run
