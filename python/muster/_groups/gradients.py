"""Gives a member's optimizers its part of the mean gradient."""

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from muster._groups.layout import distribute_like
from muster._groups.members import Members
from muster._groups.results import Mean
from muster._groups.state import GroupState
from muster._internals import operators
from muster._reduction.gradients import Gradients, NotFinite
from muster._tensors.dtensor import local

# The alignment of PyTorch's allocator. A kernel's order of summation, as in clipping, can depend on it.
_ALIGNMENT = 64


class GroupGradients(Gradients):
    """The gradients of a member's trained parameters."""

    _has_mean = False

    def begin_step(self) -> None:
        super().begin_step()
        self._has_mean = False

    def watch_stale_gradients(self) -> None:
        # FSDP calls no hook of a sharded parameter before it accumulates, so stale gradients are dropped at once.
        for index, parameter in enumerate(self._parameters):
            if parameter.grad is not None and local(parameter.grad).any():
                self._dropped.add(index)
            parameter.grad = None

    def receive_mean(
        self,
        mean: Mean,
        state: GroupState,
        members: Members,
        scale: float,
        step: int,
        locate: Callable[[str], NotFinite],
    ) -> None:
        """Move the tensors of ``mean`` to each ``.grad``, times ``scale``. ``locate`` traces a non-finite value."""
        self._step = step
        self._has_mean = True
        tensors = mean.tensors
        self._scale = scale
        if tensors and self._scale != 1:
            operators.scale_each(tensors, self._scale)
        norms: list[float] = []
        if tensors:
            self._reads.add(torch.stack(operators.norm_of_each(tensors)), norms.extend)
        self._reads.flush()
        owned = (norm for (name, _), norm in zip(self._named, norms, strict=True) if state.layout.parts[name].is_owned)
        self._norm = math.hypot(*owned) / self._scale
        problems = members.gather("the update", self._find_not_finite(tensors, norms))
        if problem := next(filter(None, problems), None):
            self.not_finite = locate(problem)
        last = [results[-1] for results in mean.slices if results[0].num_samples] or mean.slices[0][-1:]
        unused = set.intersection(*(set(result.without_gradient) for result in last))
        frozen = set(last[-1].frozen)
        for index, parameter in enumerate(self._parameters):
            # A group without shards has not run the inner loop, which may have changed this.
            parameter.requires_grad_(index not in frozen)
            values = tensors.pop(0)
            parameter.grad = None if self.skips_update() or index in unused else _gradient_for(parameter, values)

    def _find_not_finite(self, tensors: Sequence[Tensor], norms: Sequence[float]) -> str:
        for (name, _), tensor, norm in zip(self._named, tensors, norms, strict=True):
            if not math.isfinite(norm) and not tensor.isfinite().all():
                return f"{'NaN' if tensor.isnan().any() else 'inf'} in {name}"
        return ""

    def _observe_zero_grad(self, optimizer: Optimizer) -> None:
        original = optimizer.zero_grad
        state = next(state for state in self._optimizer_states if state.optimizer is optimizer)

        def zero_grad(*args: Any, **kwargs: Any) -> None:
            self._clears_gradients = True
            if self._dropped and not self._has_mean:
                self._dropped.difference_update(state.parameter_indices())
            original(*args, **kwargs)

        optimizer.zero_grad = zero_grad  # type: ignore[method-assign]


def _gradient_for(parameter: Tensor, values: Tensor) -> Tensor:
    part = local(parameter)
    if values.dtype != part.dtype or not part.is_contiguous() or values.data_ptr() % _ALIGNMENT:
        values = torch.empty_like(part).copy_(values)
    return distribute_like(parameter, values)
