"""The region of shared memory through which the training program exchanges gradients with its Muster rank.

The region first holds the gradient of one shard (a fixed slice of the step's batch). After the all-reduce, it holds the
mean over all shards.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

# The number of elements that are scaled and then summed at a time, while they are in the CPU cache.
_BLOCK_SIZE = 1 << 17
# Gradients smaller than this are copied after the backward pass, because a hook would cost more than it saves.
_MIN_MOVED_SIZE = 1 << 14


class GradientArea:
    """The shared memory for gradients. ``views`` has one slice of it per parameter."""

    def __init__(self, named: Sequence[tuple[str, nn.Parameter]], area: Tensor, views: Sequence[Tensor]) -> None:
        self._named, self.views = named, views
        self._blocks = area.split(_BLOCK_SIZE)
        self._addresses = range(area.data_ptr(), area.data_ptr() + area.numel() * area.element_size())
        # This hook requires PyTorch 2.1 or later.
        has_hook = hasattr(Tensor, "register_post_accumulate_grad_hook")
        self._movable = [index for index, view in enumerate(views) if has_hook and view.numel() >= _MIN_MOVED_SIZE]
        self._moved: set[int] = set()

    @contextmanager
    def moving_gradients(self) -> Iterator[None]:
        """Move each ``.grad`` into the area as soon as the backward pass produces it. This overwrites the area.

        The loop can still read and change ``.grad``, which is then a view of the area.
        """
        hooks: list[RemovableHandle] = [
            parameter.register_post_accumulate_grad_hook(partial(self._move, index))
            for index in self._movable
            if (parameter := self._named[index][1]).requires_grad
        ]
        try:
            yield
        finally:
            for hook in hooks:
                hook.remove()

    def store(self, gradients: Sequence[Tensor | None]) -> None:
        """Overwrite the area with ``gradients``, where None stands for zeros."""
        # The loop may have assigned one parameter's moved gradient to another.
        sources = [
            gradient.clone() if gradient is not None and self._is_misplaced(gradient, view) else gradient
            for gradient, view in zip(gradients, self.views, strict=True)
        ]
        for gradient, view in zip(sources, self.views, strict=True):
            if gradient is None:
                view.zero_()
            elif gradient.is_sparse:
                view.copy_(gradient.to_dense())
            elif not (self._moved and _is_alias(gradient, view)):
                view.copy_(gradient)
        self._moved.clear()

    def add(self, gradients: Sequence[Tensor | None], factor: float) -> None:
        """Add ``gradients`` times ``factor`` to the area."""
        for gradient, view in zip(gradients, self.views, strict=True):
            if gradient is not None:
                view.add_((gradient.to_dense() if gradient.is_sparse else gradient).to(view.device), alpha=factor)

    def scale_and_check(self, factor: float) -> str:
        """Multiply the area by ``factor``. Returns a description of its first non-finite value, or an empty string."""
        # Summing detects non-finite values without allocating memory. If the sum merely overflows, the search below
        # finds nothing.
        if math.isfinite(sum(float((block if factor == 1 else block.mul_(factor)).sum()) for block in self._blocks)):
            return ""
        for (name, _), view in zip(self._named, self.views, strict=True):
            is_not_finite = ~view.isfinite().flatten()
            if is_not_finite.any():
                element = int(is_not_finite.byte().argmax())
                return f"{str(float(view.flatten()[element])).replace('nan', 'NaN')} in {name}, element {element}"
        return ""

    def _move(self, index: int, parameter: Tensor) -> None:
        gradient, view = parameter.grad, self.views[index]
        # Move only once: the loop may have kept the first gradient before it cleared `.grad` for another pass.
        if index in self._moved or type(gradient) is not Tensor or gradient.requires_grad:
            return
        if (gradient.layout, gradient.dtype, gradient.device) == (torch.strided, view.dtype, view.device):
            self._moved.add(index)
            # Unlike the views, each result of `.data` has a version counter of its own.
            parameter.grad = view.data.copy_(gradient)

    def _is_misplaced(self, gradient: Tensor, view: Tensor) -> bool:
        if not self._moved or gradient.is_sparse:
            return False
        return gradient.data_ptr() in self._addresses and not _is_alias(gradient, view)


def _is_alias(gradient: Tensor, view: Tensor) -> bool:
    return gradient.data_ptr() == view.data_ptr() and gradient.stride() == view.stride()
