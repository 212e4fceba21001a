"""PyTorch versions of the kernels that Axolotl launches by default without PyTorch's dispatcher."""

from collections.abc import Sequence
from types import ModuleType

import torch
from torch import Tensor


def replace_swiglu(module: ModuleType) -> None:
    """Replace the two kernels of Axolotl's LoRA MLP."""
    vars(module).update(swiglu_forward=_swiglu_forward, swiglu_backward=_swiglu_backward)


def replace_dequantization(module: ModuleType) -> None:
    """Replace QLoRA's direct calls of the library of bitsandbytes."""
    vars(module).update(_ctypes_nf4_dequant=_dequantize)


def _dequantize(
    weight: Tensor,
    quantized_scales: Tensor,
    scale_code: Tensor,
    scale_scales: Tensor,
    scale_offset: Tensor,
    block_size: int,
    scale_block_size: int,
    shape: Sequence[int],
    dtype: torch.dtype,
) -> Tensor:
    operators = torch.ops.bitsandbytes
    scales = operators.dequantize_blockwise(quantized_scales, scale_scales, scale_code, scale_block_size, torch.float32)
    values: Tensor = operators.dequantize_4bit(
        weight.view(-1, 1), scales + scale_offset, block_size, "nf4", shape, dtype
    )
    is_transposed = weight.shape[0] == 1
    return values.t() if is_transposed else values


def _swiglu_forward(gate: Tensor, up: Tensor) -> Tensor:
    return (gate * gate.float().sigmoid()).to(gate.dtype) * up


def _swiglu_backward(gradient: Tensor, gate: Tensor, up: Tensor) -> list[Tensor]:
    """Return the output, and the gradients of ``gate`` and ``up``."""
    sigmoid = gate.float().sigmoid()
    output = gate * sigmoid * up
    gate_gradient = gradient * up * sigmoid * (1 + gate * (1 - sigmoid))
    up_gradient = gradient * gate * sigmoid
    return [tensor.to(gate.dtype) for tensor in (output, gate_gradient, up_gradient)]
