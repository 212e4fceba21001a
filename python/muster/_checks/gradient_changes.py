"""Finds out whether the inner loop changes gradients after its last backward pass, and whether it clips them.

A mask or a constant factor gives the same mean before and after the shards are summed. Clipping does not. The two are
told apart by comparing some elements of each gradient with their earlier values.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from muster._internals import pytorch
from muster._results import Results
from muster._tensors.dtensor import local

_MAX_ELEMENTS = 1024
# Fewer elements could have the same ratio or the same bound by chance.
_MIN_ELEMENTS = 3
# Twice the rounding error of a product in bfloat16.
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
            if keeps_values and gradient is not None and not gradient.is_sparse
        ]

    def find_changes(self) -> GradientChanges:
        """Compare the record with the current gradients. Clearing a gradient is no change."""
        changed = (
            name
            for name, parameter, gradient, version in self._versions
            if parameter.grad is gradient
            and pytorch.tensor_version(gradient) != version
            and local(gradient).to_dense().any()
        )
        changes = GradientChanges(changed=next(changed, None))
        pairs = [
            (name, before, _some_elements(parameter.grad))
            for name, parameter, before in self._values
            if parameter.grad is not None and not parameter.grad.is_sparse
        ]
        if not pairs:
            return changes
        # One transfer, because each waits for the device.
        device = pairs[0][1].device
        values = torch.cat([torch.stack([before, after]).to(device) for _, before, after in pairs], dim=1).cpu()
        parts = values.split([len(before) for _, before, _ in pairs], dim=1)
        is_only_scaled = True
        for (name, _, _), (before, after) in zip(pairs, parts, strict=True):
            if not after.any():
                continue
            if torch.equal(before, after):
                changes.factors[name] = 1.0
                continue
            changes.changed = changes.changed or name
            # Small elements may have underflowed.
            is_large = before.abs() > before.abs().max() * _FACTOR_TOLERANCE
            ratios = after[is_large] / before[is_large]
            if _is_clamped(before, after):
                changes.clamped = changes.clamped or name
            elif len(ratios) >= _MIN_ELEMENTS:
                changes.factors[name] = float(ratios.median())
                is_only_scaled &= float(ratios.min()) > 0 and _are_close(float(ratios.min()), float(ratios.max()))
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


def _some_elements(gradient: Tensor) -> Tensor:
    """Return a copy of evenly spaced elements, with zeros in place of those that are not finite."""
    values = local(gradient).detach().reshape(-1)
    # An odd stride does not keep hitting the same column.
    stride = len(values) // _MAX_ELEMENTS | 1
    return values[::stride].float().nan_to_num(nan=0.0, posinf=0.0, neginf=0.0)


def _is_clamped(before: Tensor, after: Tensor) -> bool:
    """Return whether all changed elements were reduced to the largest magnitude that is left."""
    is_changed = before != after
    bound = after.abs().max()
    reduced = before[is_changed].abs()
    is_at_bound = bool((after[is_changed].abs() == bound).all() and (reduced > bound).all())
    return is_at_bound and len(reduced.unique()) >= _MIN_ELEMENTS
