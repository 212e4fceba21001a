"""Applies a micro-batch's weight to its loss, because FSDP mixes the members' gradients during the backward pass."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor

from muster._checks.loss_graph import walk
from muster._internals import pytorch


class LossScaler:
    """Wraps ``torch.autograd.backward`` until :meth:`close`. PyTorch has no hook that receives the loss."""

    def __init__(self) -> None:
        self._factor: Callable[[], float] | None = None
        # The factor of the current micro-batch's backward passes, once one has begun.
        self._applied: float | None = None
        self._original = pytorch.BACKWARD.current()
        pytorch.BACKWARD.install(self._backward)

    def begin(self, factor: Callable[[], float]) -> None:
        """Scale the losses of a micro-batch by the result of ``factor``."""
        self._factor = factor
        self._applied = None

    def check_weight(self) -> None:
        """Raise an error if the factor has changed since it was applied."""
        if self._factor and self._applied not in (None, self._factor()):
            raise RuntimeError(
                "step.weigh was called after backward(), which has already averaged the gradients over data_mesh; call"
                " it before backward()"
            )

    def end(self, has_gradients: bool) -> None:
        """End the micro-batch, and raise an error if its factor could not be applied."""
        assert self._factor is not None
        factor = self._factor()
        self._factor = None
        if self._applied is None and has_gradients and factor != 1:
            raise _unscalable_error()
        if self._applied is None and factor == 0:
            raise RuntimeError(
                "a micro-batch with weight 0 skipped backward(), for which the other members of the replica group wait;"
                " run the forward and backward passes for every micro-batch, even if its loss is NaN"
            )

    def close(self) -> None:
        """Restore ``torch.autograd.backward``."""
        pytorch.BACKWARD.install(self._original)

    def _backward(self, tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any) -> None:
        with ExitStack() as stack:
            if self._factor:
                self._applied = factor = self._factor()
                # Reentrant activation checkpointing calls this again, with gradients that are already scaled.
                stack.callback(setattr, self, "_factor", self._factor)
                self._factor = None
                if factor != 1:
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
        "the members of data_mesh may have different weights, which only loss.backward() can apply, but not a pipeline"
        " schedule or explicit gradients; remove step.weigh, and give all micro-batches the same size (drop_last=True,"
        " and a batch size that is a multiple of the shards times the size of data_mesh)"
    )
