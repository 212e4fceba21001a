"""Gradient clipping with a norm that does not depend on how the gradients are divided among processes.

The squares are rounded to a fixed-point grid below the largest one, and integers can be added in any order.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from muster._tensors.dtensor import local
from muster._tensors.memory import is_on_device
from muster._tensors.sparse import coalesce, stored_values

# The largest element is scaled to this, so that the squares of one block fit in 63 bits.
_FULL_SCALE = 1 << 20
_BLOCK_SIZE_ON_CPU = 1 << 16
_BLOCK_SIZE_ON_DEVICE = 1 << 22
# Scaling up an even smaller element could need a factor beyond float32.
_TINY = 1e-30
# The value that `torch.nn.utils.clip_grad_norm_` adds to the norm.
_EPSILON = 1e-6


def gradient_norm(parameters: Sequence[Tensor], gather: Callable[[Any], list[Any]] = lambda own: [own]) -> float:
    """Return the 2-norm of all processes' parts of the gradients. ``gather`` returns one value from each process."""
    blocks = [block for gradient in _gradients(parameters) for block in _split(stored_values(coalesce(gradient)))]
    maxima = gather(_largest(_read([block.abs().max() for block in blocks])))
    largest = _largest([*maxima, _TINY])
    if not math.isfinite(largest):
        return largest
    scale = _FULL_SCALE / largest
    squares = _read([block.float().mul(scale).square_().round_().long().sum() for block in blocks])
    return math.sqrt(sum(gather(sum(squares)))) / scale


def clip_gradients(parameters: Sequence[Tensor], norm: float, max_norm: float) -> None:
    """Scale the gradients, whose norm is ``norm``, down to ``max_norm``."""
    factor = max_norm / (norm + _EPSILON)
    if factor < 1:
        for gradient in _gradients(parameters):
            stored_values(gradient).mul_(factor)


def _gradients(parameters: Sequence[Tensor]) -> list[Tensor]:
    parts = (local(parameter.grad).detach() for parameter in parameters if parameter.grad is not None)
    return [part for part in parts if stored_values(part).numel()]


def _split(gradient: Tensor) -> Sequence[Tensor]:
    size = _BLOCK_SIZE_ON_DEVICE if is_on_device(gradient.device) else _BLOCK_SIZE_ON_CPU
    return torch.split(gradient.reshape(-1), size)


def _read(scalars: list[Tensor]) -> list[Any]:
    """Return the values of scalars, with a single wait for the device."""
    return torch.stack([scalar.to(scalars[0].device) for scalar in scalars]).tolist() if scalars else []


def _largest(values: list[float]) -> float:
    return math.nan if any(map(math.isnan, values)) else max(values, default=0.0)
