"""PyTorch's dispatcher and foreach kernels, which only the adapters and replica groups need."""

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor

from muster._internals.library import Field
from muster._internals.pytorch import TORCH

_Subclass = TypeVar("_Subclass", bound=Tensor)

TorchDispatchMode: Any = TORCH.find("torch.utils._python_dispatch", "TorchDispatchMode")
# Higher-order operators have no schema.
schema: Field[torch.FunctionSchema] = TORCH.field("_schema")
TORCH.require(torch.ops.aten.add.Tensor, schema.name)

add_each: Callable[[Sequence[Tensor], Sequence[Tensor] | float], None] = TORCH.function("_foreach_add_", of=torch)
scale_each: Callable[[Sequence[Tensor], float], None] = TORCH.function("_foreach_mul_", of=torch)
norm_of_each: Callable[[Sequence[Tensor]], list[Tensor]] = TORCH.function("_foreach_norm", of=torch)


def without_storage(subclass: type[_Subclass], like: Tensor) -> _Subclass:
    """Return an instance of a tensor subclass that has a shape, but no memory."""
    return TORCH.get(Tensor, "_make_wrapper_subclass")(subclass, like.shape, dtype=like.dtype, device=like.device)
