"""CPU versions of the operators and arguments that PyTorch supports only on CUDA."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

_aten = torch.ops.aten


def _softmax(operator: Callable[..., Tensor]) -> Callable[..., Tensor]:
    def forward(values: Tensor, dim: int, half_to_float: bool) -> Tensor:
        return operator(values.float() if half_to_float else values, dim, False)

    return forward


def _softmax_backward(operator: Callable[..., Tensor]) -> Callable[..., Tensor]:
    def backward(gradient: Tensor, output: Tensor, dim: int, input_dtype: torch.dtype) -> Tensor:
        return operator(gradient, output, dim, gradient.dtype).to(input_dtype)

    return backward


def _product_in_dtype(operator: Callable[..., Tensor]) -> Callable[..., Tensor]:
    def multiply(*args: Any, **kwargs: Any) -> Tensor:
        *factors, dtype = args
        return operator(*(factor.to(dtype) for factor in factors), **kwargs)

    return multiply


def _rms_norm_backward(
    gradient: Tensor, values: Tensor, shape: Sequence[int], scale: Tensor, weight: Tensor | None, _: Sequence[bool]
) -> tuple[Tensor, Tensor | None]:
    normalized = values.float() * scale
    weighted = gradient.float() if weight is None else gradient.float() * weight
    projection = (weighted * normalized).mean(list(range(-len(shape), 0)), keepdim=True)
    input_gradient = ((weighted - normalized * projection) * scale).to(values.dtype)
    if weight is None:
        return input_gradient, None
    return input_gradient, (gradient * normalized).sum_to_size(weight.shape).to(weight.dtype)


# By the full name of the overload.
KERNELS: dict[str, Callable[..., Any]] = {
    "_softmax": _softmax(_aten._softmax),
    "_log_softmax": _softmax(_aten._log_softmax),
    "_softmax_backward_data": _softmax_backward(_aten._softmax_backward_data),
    "_log_softmax_backward_data": _softmax_backward(_aten._log_softmax_backward_data),
    "mm.dtype": _product_in_dtype(torch.mm),
    "bmm.dtype": _product_in_dtype(torch.bmm),
    "addmm.dtype": _product_in_dtype(torch.addmm),
    "_fused_rms_norm_backward": _rms_norm_backward,
}
