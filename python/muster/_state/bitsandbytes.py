"""Adjustments for bitsandbytes, whose layers change their own parameters in the forward pass.

Each rank runs other forward passes, so the results must not depend on such changes.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from muster._state.optimizer_slots import parameters_of
from muster._tensors.memory import is_on_device
from muster._warnings import warn


def is_from_bitsandbytes(value: object) -> bool:
    """Return whether a value's class, or one of its bases, belongs to bitsandbytes."""
    return any(base.__module__.startswith("bitsandbytes.") for base in type(value).__mro__)


def prepare_layers(modules: Sequence[tuple[str, Any]]) -> set[int]:
    """Keep quantized layers constant. Returns the ``id`` of each frozen bias that may still change its dtype."""
    converted = set()
    for name, layer in modules:
        if not is_from_bitsandbytes(layer):
            continue
        # On these CPUs, an evaluation would repack the 4-bit weights and round their scales for good.
        if getattr(layer, "support_avx512bf16_for_cpu", False):
            layer.support_avx512bf16_for_cpu = False
        if (bias := getattr(layer, "bias", None)) is None:
            continue
        if bias.requires_grad:
            layer.register_forward_pre_hook(partial(_require_bias_dtype, name))
        elif dtype := getattr(layer, "compute_dtype", None):
            bias.data = bias.data.to(dtype)
        else:
            converted.add(id(bias))
    return converted


def disable_paging(optimizer: Optimizer) -> None:
    """Make a paged optimizer use ordinary device memory. Its paged tensors would pass for tensors on the CPU."""
    is_paged = is_from_bitsandbytes(optimizer) and getattr(optimizer, "is_paged", False)
    if is_paged and any(is_on_device(parameter.device) for parameter in parameters_of(optimizer)):
        vars(optimizer)["is_paged"] = False
        warn(f"Muster does not page the state of {type(optimizer).__name__}; it stays on the GPU", kind="speed")


def _require_bias_dtype(name: str, layer: Any, inputs: tuple[Tensor, ...]) -> None:
    dtype = getattr(layer, "compute_dtype", None) or (inputs[0] if inputs else layer.bias).dtype
    if layer.bias.requires_grad and layer.bias.dtype != dtype:
        raise TypeError(
            f"bitsandbytes would convert the trainable {name}.bias from {layer.bias.dtype} to {dtype}, which would make"
            " the ranks diverge; freeze it, or convert it before training"
        )
