"""Finds out whether the inner loop changes gradients after its last backward pass, and whether it clips them.

A mask or a constant factor gives the same mean before and after the shards are summed. Clipping does not. The two are
told apart by comparing some elements of each gradient with their earlier values.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TypeGuard

import torch
from torch import Tensor

from muster._internals import pytorch
from muster._results import Results
from muster._tensors.dtensor import is_dtensor, local
from muster._tensors.sparse import stored_values

_MAX_ELEMENTS = 1024
# Fewer elements could have the same ratio or the same bound by chance.
_MIN_ELEMENTS = 3
# The spread of the ratios in one product, in units of the type's precision. A small penalty has a larger spread.
_MAX_ROUNDINGS = 4
# The difference between the factors of two micro-batches that counts as clipping. It exceeds the rounding of bfloat16.
_FACTOR_TOLERANCE = 2**-6


@dataclass
class GradientChanges:
    """The changes of one micro-batch. Gradients have the names of their parameters."""

    changed: str | None = None
    # A gradient whose largest elements were set to one bound.
    clamped: str | None = None
    # The factor of each gradient, if all of them were multiplied as a whole or left unchanged.
    factors: dict[str, float] = field(default_factory=dict)


class GradientRecord:
    """The gradients after a backward pass. Without ``keeps_values``, it has only their version counters."""

    def __init__(self, parameters: Iterable[tuple[str, Tensor]], *, keeps_values: bool) -> None:
        named = [(name, parameter, parameter.grad) for name, parameter in parameters]
        self._versions = [
            (name, parameter, gradient, pytorch.tensor_version(gradient))
            for name, parameter, gradient in named
            if gradient is not None
        ]
        self._values = [
            (name, parameter, _some_elements(gradient))
            for name, parameter, gradient in named
            if keeps_values and _is_comparable(gradient)
        ]

    def find_changes(self) -> GradientChanges:
        """Compare the record with the current gradients. Clearing a gradient is no change."""
        changed = (
            name
            for name, parameter, gradient, version in self._versions
            if parameter.grad is gradient
            and pytorch.tensor_version(gradient) != version
            and stored_values(local(gradient)).any()
        )
        changes = GradientChanges(changed=next(changed, None))
        pairs = [
            (name, parameter.dtype, before, _some_elements(parameter.grad))
            for name, parameter, before in self._values
            if _is_comparable(parameter.grad)
        ]
        for gpu in {parameter.device for _, parameter, _ in self._values if parameter.is_cuda}:
            torch.cuda.current_stream(gpu).synchronize()
        is_only_scaled = True
        for name, dtype, *samples in pairs:
            before, after = (values.float().nan_to_num(nan=0.0, posinf=0.0, neginf=0.0) for values in samples)
            if not after.any() or before.shape != after.shape:
                continue
            limits = torch.finfo(dtype if dtype != torch.float64 else torch.float32)
            # The other elements have been masked, or may have underflowed.
            is_kept = after.abs() >= limits.tiny
            # Any two micro-batches then have a kept element in common, which rules out constant factors for some rows.
            is_dense = int(is_kept.sum()) >= max(_MIN_ELEMENTS, len(after) // 2 + 1)
            if torch.equal(before, after):
                if is_dense:
                    changes.factors[name] = 1.0
                continue
            changes.changed = changes.changed or name
            if _is_clamped(before, after):
                changes.clamped = changes.clamped or name
            elif is_dense:
                lowest, highest = map(float, (after[is_kept] / before[is_kept]).aminmax())
                changes.factors[name] = lowest
                is_only_scaled &= 0 < lowest <= highest < lowest * (1 + _MAX_ROUNDINGS * limits.eps)
        if not is_only_scaled:
            # A term that the loop adds can be parallel to some of the gradients.
            changes.factors = {}
        return changes


def find_clipped_by_norm(results: Sequence[Results]) -> str | None:
    """Return a gradient that the micro-batches of a step have multiplied by different factors."""
    first: dict[str, tuple[float, float]] = {}
    for result in filter(lambda result: result.weight, results):
        for name, factor in result.gradient_factors.items():
            other_factor, other_weight = first.setdefault(name, (factor, result.weight))
            # A loop may divide the gradient of a sum by its number of terms, and pass that number to `step.weigh`.
            is_undone_by_weight = _are_close(factor * result.weight, other_factor * other_weight)
            if not is_undone_by_weight and not _are_close(factor, other_factor):
                return name
    return None


def _are_close(left: float, right: float) -> bool:
    return math.isclose(left, right, rel_tol=_FACTOR_TOLERANCE)


def _is_comparable(gradient: Tensor | None) -> TypeGuard[Tensor]:
    # In an elastic replica group, a subclass stands for a gradient that has already been sent.
    if gradient is None or type(pytorch.local_tensor(gradient) if is_dtensor(gradient) else gradient) is not Tensor:
        return False
    return gradient.is_floating_point()


def _some_elements(gradient: Tensor) -> Tensor:
    """Start to copy evenly spaced elements to the host. A GPU must be synchronized before they are read."""
    values = stored_values(local(gradient)).detach().reshape(-1)
    # An odd stride does not keep hitting the same column.
    stride = len(values) // _MAX_ELEMENTS | 1
    return values[::stride].to("cpu", copy=True, non_blocking=values.is_cuda)


def _is_clamped(before: Tensor, after: Tensor) -> bool:
    """Return whether all changed elements were reduced to the largest magnitude that is left."""
    is_changed = before != after
    bound = after.abs().max()
    reduced = before[is_changed].abs()
    is_at_bound = bool((after[is_changed].abs() == bound).all() and (reduced > bound).all())
    return is_at_bound and len(reduced.unique()) >= _MIN_ELEMENTS
