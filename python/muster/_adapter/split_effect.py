"""Measures whether the micro-batches of a batch give the same loss and gradient as the whole batch.

Only sketches of the gradients are kept, so this needs no more memory than a step on the whole batch.
"""

import math
import random
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import numpy
import torch
from torch import Tensor

from muster._adapter.constant_noise import ConstantNoise
from muster._adapter.rollback import Rollback
from muster._data.preview import Preview
from muster._data.samples import shard_slice
from muster._random import seed_for
from muster._state.fingerprints import sketch

# The noise level of each measured batch. Each batch costs two steps: one whole, and one split.
NOISE_LEVELS = (0.5, 0.0, 1.0)

# The relative difference that counts as rounding, by the least precise dtype in use.
_TOLERANCES = {torch.float32: 3e-4, torch.float16: 1e-2, torch.bfloat16: 5e-2}

# Runs the forward and backward pass on a collated batch with this number of samples. Returns the loss, and its weight
# in the mean over micro-batches.
Backward = Callable[[Any, int], tuple[float, float]]


@dataclass(frozen=True)
class Difference:
    """The relative differences between a split batch and the whole one."""

    loss: float
    gradient: float
    tolerance: float

    @property
    def severity(self) -> float:
        """The larger difference as a multiple of the tolerance."""
        return max(self.loss, self.gradient) / self.tolerance

    def __str__(self) -> str:
        if math.isinf(self.loss):
            return "makes the loss NaN or infinite"
        return f"changes the loss by {self.loss:.2%} and the gradient by {self.gradient:.2%}"


@dataclass(frozen=True)
class SplitEffect:
    """The largest differences in the measured batches."""

    # With the weights that `Backward` returns, and with each micro-batch weighted by its number of samples.
    weighted: Difference
    by_samples: Difference
    # Whether the loss draws random numbers that `ConstantNoise` cannot replace, which may account for a difference.
    is_random: bool


@dataclass(frozen=True)
class _Pass:
    """The result of one forward and backward pass."""

    loss: Tensor
    gradient: Tensor
    weight: float
    num_samples: int


class SplitMeter:
    """Compares whole and split batches. The attributes of ``owners`` are restored after each pass."""

    def __init__(self, parameters: Sequence[Tensor], owners: Sequence[object], backward: Backward) -> None:
        self._parameters = parameters
        self._backward = backward
        self._rollback = Rollback(owners)
        self._dtypes = {torch.float32}
        if any(parameter.is_cuda for parameter in parameters):
            # Convolutions use TensorFloat-32 by default, which is as precise as float16.
            self._dtypes.add(torch.float16)
        self._is_random = False

    def measure(self, batches: Sequence[Preview], num_parts: int) -> SplitEffect:
        """Split each batch into ``num_parts`` micro-batches, as training does, and compare."""
        weighted = []
        by_samples = []
        full_length = max(batch.num_samples for batch in batches)
        for batch, level in zip(batches, NOISE_LEVELS, strict=False):
            rows = range(batch.num_samples)
            whole = self._run(batch, rows, level)
            if not (whole.weight and whole.loss.isfinite()):
                continue
            groups = (rows[shard_slice(len(rows), part, num_parts, full_length)] for part in range(num_parts))
            parts = [self._run(batch, group, level) for group in groups if group]
            weighted.append(self._compare(whole, parts, lambda part: part.weight))
            by_samples.append(self._compare(whole, parts, lambda part: part.num_samples))
        if not weighted:
            raise ValueError(f"none of {len(batches)} batches has a finite loss")
        return SplitEffect(_largest(weighted), _largest(by_samples), self._is_random)

    def _run(self, batch: Preview, rows: range, level: float) -> _Pass:
        seed_for(NOISE_LEVELS.index(level))
        before = _other_random_states()
        try:
            with _without_compilation(), ConstantNoise(rows, level) as noise:
                loss, weight = self._backward(batch.collate(rows), len(rows))
            sketches = [
                sketch(torch.zeros(1) if each.grad is None else each.grad.to_dense()) for each in self._parameters
            ]
        finally:
            for parameter in self._parameters:
                parameter.grad = None
            self._rollback.restore()
        self._dtypes |= noise.dtypes
        self._is_random |= noise.is_random or before != _other_random_states()
        return _Pass(torch.tensor(loss, dtype=torch.float64, device="cpu"), torch.cat(sketches), weight, len(rows))

    def _compare(self, whole: _Pass, parts: Sequence[_Pass], weight_of: Callable[[_Pass], float]) -> Difference:
        parts = [part for part in parts if part.weight]
        total = sum(map(weight_of, parts))
        shares = [weight_of(part) / total for part in parts]
        loss = _relative_difference(whole.loss, [part.loss for part in parts], shares)
        gradient = _relative_difference(whole.gradient, [part.gradient for part in parts], shares)
        if math.isinf(gradient) and (torch.float16 in self._dtypes or not whole.gradient.isfinite().all()):
            # A GradScaler starts with a scale that overflows, so only the losses can be compared.
            gradient = 0.0
        return Difference(loss, gradient, tolerance=max(_TOLERANCES.get(dtype, 0.0) for dtype in self._dtypes))


def _relative_difference(whole: Tensor, parts: Sequence[Tensor], shares: Sequence[float]) -> float:
    """Return the distance of the parts' weighted mean from ``whole``, or infinity if a value is not finite."""
    terms = [part * share for part, share in zip(parts, shares, strict=True)]
    distance = float((sum(terms) - whole).norm())
    if not math.isfinite(distance):
        return math.inf
    # If the terms cancel each other, their rounding errors remain.
    scale = max(float(whole.norm()), 0.1 * sum(float(term.norm()) for term in terms))
    return distance / scale if distance else 0.0


def _largest(differences: Sequence[Difference]) -> Difference:
    return max(differences, key=lambda difference: difference.severity)


def _other_random_states() -> tuple[Any, ...]:
    _, key, *position = numpy.random.get_state()
    return random.getstate(), list(key), position


def _without_compilation() -> AbstractContextManager[Any]:
    """Return a context that runs compiled code eagerly. A second batch size would recompile it with dynamic shapes."""
    set_stance = getattr(getattr(torch, "compiler", None), "set_stance", None)
    return set_stance("force_eager") if set_stance else nullcontext()
