"""Applies a micro-batch's weight to its loss, because the members' gradients are mixed during the backward pass.

A model can inject a gradient that does not come from the loss, as a mixture of experts does for its router. That one
misses the loss's factor. The loss is therefore scaled only by its weight relative to the mean over the data mesh, and
the mean is applied to the finished gradient.
"""

import math
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from muster._checks.loss_graph import walk
from muster._internals import pytorch


class LossScaler:
    """Wraps ``torch.autograd.backward`` until :meth:`close`. PyTorch has no hook that receives the loss."""

    def __init__(self, gather_weights: Callable[[float], list[float]]) -> None:
        """``gather_weights`` takes this member's weight, and returns those of the data mesh."""
        self._gather_weights = gather_weights
        self._weight: Callable[[], float] | None = None
        # This member's weight and the mean, once a backward pass of the current micro-batch has begun.
        self._applied: float | None = None
        self._mean = 0.0
        self._is_in_backward = False
        self._original = pytorch.BACKWARD.current()
        pytorch.BACKWARD.install(self._backward)

    def begin(self, weight: Callable[[], float]) -> None:
        """Begin a micro-batch. ``weight`` returns its current weight."""
        self._weight = weight
        self._applied = None

    def remaining_weight(self) -> float:
        """Return the weight that the gradients of the current backward pass lack."""
        assert self._weight is not None
        return self._weight() if self._applied is None else self._mean

    def check_weight(self) -> None:
        """Raise an error if the weight has changed since it was applied."""
        if self._weight and self._applied not in (None, self._weight()):
            raise RuntimeError(
                "step.weigh was called after backward(), which has already averaged the gradients over data_mesh; call"
                " it before backward()"
            )

    def end(self, has_gradients: bool) -> float:
        """End the micro-batch, and return the weight that its gradients lack."""
        assert self._weight is not None
        if self._applied is None:
            if self._weight() == 0 and not has_gradients:
                raise RuntimeError(
                    "a micro-batch with weight 0 skipped backward(), for which the other members of the replica group"
                    " wait; run the forward and backward passes for every micro-batch, even if its loss is NaN"
                )
            if self._factor() != 1 and has_gradients:
                raise _unscalable_error()
        self._weight = None
        return self._mean

    def close(self) -> None:
        """Restore ``torch.autograd.backward``."""
        pytorch.BACKWARD.install(self._original)

    def _factor(self) -> float:
        """Return the factor of the loss. The first call for a micro-batch is a collective."""
        assert self._weight is not None
        if self._applied is None:
            self._applied = self._weight()
            weights = self._gather_weights(self._applied)
            # The mean of equal weights could be rounded.
            self._mean = weights[0] if len(set(weights)) == 1 else math.fsum(weights) / len(weights)
        return self._applied / self._mean if self._applied else 0.0

    def _backward(self, tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any) -> None:
        with ExitStack() as stack:
            # Reentrant activation checkpointing calls this again, with gradients that are already scaled.
            if self._weight and not self._is_in_backward:
                self._is_in_backward = True
                stack.callback(setattr, self, "_is_in_backward", False)
                if (factor := self._factor()) != 1:
                    if grad_tensors is not None:
                        raise _unscalable_error()
                    losses = [tensors] if isinstance(tensors, Tensor) else tensors
                    tensors = [_scale(loss, factor, stack) for loss in losses]
            self._original(tensors, grad_tensors, *args, **kwargs)


def _scale(loss: Tensor, factor: float, stack: ExitStack) -> Tensor:
    with torch.enable_grad():
        scaled = loss * factor
    if factor == 0 and scaled.grad_fn is not None:
        # A mean over no elements has the gradient 0/0, which must not reach the other members.
        for node in walk(scaled.grad_fn):
            stack.enter_context(node.register_prehook(_without_nan))
    return scaled


def _without_nan(gradients: tuple[Any, ...]) -> tuple[Any, ...]:
    # An operation on a DTensor could start a collective on only this member.
    return tuple(each.nan_to_num(0.0, torch.inf, -torch.inf) if type(each) is Tensor else each for each in gradients)


def _unscalable_error() -> RuntimeError:
    return RuntimeError(
        "the members of data_mesh have different weights, which only loss.backward() can apply, but not a pipeline"
        " schedule or explicit gradients; remove step.weigh, and give all micro-batches the same size (drop_last=True,"
        " and a batch size that is a multiple of the shards times the size of data_mesh)"
    )
