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


def _per_channel(vector: Tensor, values: Tensor) -> Tensor:
    return vector.view(-1, *[1] * (values.dim() - 2))


def _rows_by_channel(values: Tensor) -> Tensor:
    return values.float().transpose(0, 1).flatten(1)


def _batch_norm_stats(values: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    variance, mean = torch.var_mean(_rows_by_channel(values), 1, correction=0)
    return mean, (variance + eps).rsqrt()


def _batch_norm_gather_stats(
    _: Tensor,
    means: Tensor,
    scales: Tensor,
    running_mean: Tensor | None,
    running_variance: Tensor | None,
    momentum: float,
    eps: float,
    counts: Tensor,
) -> tuple[Tensor, Tensor]:
    total = counts.sum()
    mean = counts @ means / total
    variance = counts @ (scales**-2 - eps + (means - mean).square()) / total
    if running_mean is not None and running_variance is not None:
        running_mean.lerp_(mean, momentum)
        running_variance.lerp_(variance * total / (total - 1), momentum)
    return mean, (variance + eps).rsqrt()


def _batch_norm_forward(
    values: Tensor, weight: Tensor | None, bias: Tensor | None, mean: Tensor, scale: Tensor, _: float
) -> Tensor:
    result = (values - _per_channel(mean, values)) * _per_channel(scale if weight is None else scale * weight, values)
    return (result if bias is None else result + _per_channel(bias, values)).to(values.dtype)


def _batch_norm_backward_sums(
    gradient: Tensor, values: Tensor, mean: Tensor, scale: Tensor, *_: object
) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    total = _rows_by_channel(gradient).sum(1)
    centered = _rows_by_channel(gradient * (values - _per_channel(mean, values))).sum(1)
    return total, centered, centered * scale, total.clone()


def _batch_norm_backward(
    gradient: Tensor,
    values: Tensor,
    mean: Tensor,
    scale: Tensor,
    weight: Tensor | None,
    total: Tensor,
    centered: Tensor,
    counts: Tensor,
) -> Tensor:
    count = counts.sum()
    projection = (values - _per_channel(mean, values)) * _per_channel(scale.square() * centered / count, values)
    factor = _per_channel(scale if weight is None else scale * weight, values)
    return ((gradient - _per_channel(total / count, values) - projection) * factor).to(values.dtype)


# By the full name of the overload.
KERNELS: dict[str, Callable[..., Any]] = {
    "_softmax": _softmax(_aten._softmax),
    "_log_softmax": _softmax(_aten._log_softmax),
    "_softmax_backward_data": _softmax_backward(_aten._softmax_backward_data),
    "_log_softmax_backward_data": _softmax_backward(_aten._log_softmax_backward_data),
    "mm.dtype": _product_in_dtype(torch.mm),
    "mm.dtype_out": _product_in_dtype(torch.mm),
    "bmm.dtype": _product_in_dtype(torch.bmm),
    "bmm.dtype_out": _product_in_dtype(torch.bmm),
    "addmm.dtype": _product_in_dtype(torch.addmm),
    "addmm.dtype_out": _product_in_dtype(torch.addmm),
    "_fused_rms_norm_backward": _rms_norm_backward,
    "batch_norm_stats": _batch_norm_stats,
    "batch_norm_gather_stats_with_counts": _batch_norm_gather_stats,
    "batch_norm_elemt": _batch_norm_forward,
    "batch_norm_backward_reduce": _batch_norm_backward_sums,
    "batch_norm_backward_elemt": _batch_norm_backward,
}
