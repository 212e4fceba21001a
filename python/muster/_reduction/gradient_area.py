"""A flat vector for the gradients and the buffers of one shard, or for their mean.

It is in the memory that the program shares with its Muster rank, or on the model's device.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from muster._memory import is_on_device, like

# This hook requires PyTorch 2.1 or later.
HAS_GRADIENT_HOOK = hasattr(Tensor, "register_post_accumulate_grad_hook")

# The number of elements that are scaled and then summed at a time, while they are in the CPU cache.
_BLOCK_SIZE = 1 << 17
# Gradients smaller than this are copied after the backward pass, because a hook would cost more than it saves.
_MIN_MOVED_SIZE = 1 << 14


class GradientArea:
    """The vector ``flat``. It has one of ``views`` per parameter, then ``buffer_views``, and optionally a ``flag``."""

    def __init__(self, named: Sequence[tuple[str, nn.Parameter]], buffers: Sequence[torch.Size], flat: Tensor) -> None:
        sizes = [*(parameter.numel() for _, parameter in named), *(shape.numel() for shape in buffers)]
        *chunks, self.flag = flat.split_with_sizes([*sizes, len(flat) - sum(sizes)])
        self.named, self.flat = named, flat
        self.gradients = flat[: sum(sizes[: len(named)])]
        self.views = [like(parameter, chunk) for (_, parameter), chunk in zip(named, chunks, strict=False)]
        self.buffer_views = [chunk.view(shape) for chunk, shape in zip(chunks[len(named) :], buffers, strict=True)]
        self.is_on_device = is_on_device(flat.device)
        self._blocks = [self.gradients] if self.is_on_device else self.gradients.split(_BLOCK_SIZE)
        self._addresses = range(flat.data_ptr(), flat.data_ptr() + flat.numel() * flat.element_size())
        # The parameters whose gradient the backward pass has produced, and those whose `.grad` is now a view.
        self._seen: set[int] = set()
        self._moved: set[int] = set()
        self.on_gradient: Callable[[int], None] | None = None
        """If set, this is called when a parameter's gradient is in the area, which is from then on being read."""
        self.pending_factor = 1.0
        """The factor of the gradients that :meth:`settle` applies."""
        self.used: list[int] = []
        """The parameters that had a gradient in the last call of :meth:`store`."""

    def reset(self) -> None:
        """Prepare the area for a new shard."""
        self.on_gradient, self.pending_factor = None, 1.0
        self.flag.zero_()

    def settle(self) -> None:
        """Apply the pending factor, once the area is no longer being read."""
        if self.pending_factor != 1:
            self.gradients.mul_(self.pending_factor)
        self.reset()

    @contextmanager
    def moving_gradients(self) -> Iterator[None]:
        """Move each ``.grad`` into the area as soon as the backward pass produces it. This overwrites the area.

        The loop can still read and change ``.grad``, which is then a view of the area.
        """
        min_size = 0 if self.on_gradient else _MIN_MOVED_SIZE
        hooks: list[RemovableHandle] = [
            parameter.register_post_accumulate_grad_hook(partial(self._move, index))
            for index, (_, parameter) in enumerate(self.named)
            if HAS_GRADIENT_HOOK and parameter.requires_grad and parameter.numel() >= min_size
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
        self.used = [index for index, gradient in enumerate(gradients) if gradient is not None]
        self._seen.clear()
        self._moved.clear()

    def add(self, gradients: Sequence[Tensor | None], factor: float) -> None:
        """Add ``gradients`` times ``factor`` to the area."""
        for gradient, view in zip(gradients, self.views, strict=True):
            if gradient is not None:
                view.add_((gradient.to_dense() if gradient.is_sparse else gradient).to(view.device), alpha=factor)

    def scale(self, factor: float) -> None:
        """Multiply the gradients by ``factor``. While the area is being read, this is deferred."""
        if self.on_gradient:
            self.pending_factor = factor
        elif factor != 1:
            self.gradients.mul_(factor)

    def scale_and_check(self, factor: float) -> str:
        """Multiply the area by ``factor``. Returns a description of its first non-finite value, or an empty string."""
        if self.on_gradient:
            self.pending_factor, factor = factor, 1
        # Summing detects non-finite values without allocating memory. If the sum merely overflows, the search below
        # finds nothing.
        total = 0.0
        for block in self._blocks:
            if factor != 1:
                block.mul_(factor)
            total += float(block.sum())
        if math.isfinite(total):
            return ""
        for (name, _), view in zip(self.named, self.views, strict=True):
            is_not_finite = ~view.isfinite().flatten()
            if is_not_finite.any():
                element = int(is_not_finite.byte().argmax())
                value = str(float(view.flatten()[element])).replace("nan", "NaN")
                return f"{value} in {name}, element {element}"
        return ""

    def _move(self, index: int, parameter: Tensor) -> None:
        gradient, view = parameter.grad, self.views[index]
        # Move only once: the loop may have kept the first gradient before it cleared `.grad` for another pass.
        if index in self._seen or gradient is None or type(gradient) is not type(view) or gradient.requires_grad:
            return
        if (gradient.layout, gradient.dtype, gradient.device) == (torch.strided, view.dtype, view.device):
            self._moved.add(index)
            # Unlike the views, each result of `.data` has a version counter of its own.
            parameter.grad = view.data.copy_(gradient)
        elif self.on_gradient:
            view.copy_(gradient.to_dense() if gradient.is_sparse else gradient)
        self._seen.add(index)
        if self.on_gradient:
            self.on_gradient(index)

    def _is_misplaced(self, gradient: Tensor, view: Tensor) -> bool:
        if not self._moved or gradient.is_sparse:
            return False
        return gradient.data_ptr() in self._addresses and not _is_alias(gradient, view)


def _is_alias(gradient: Tensor, view: Tensor) -> bool:
    return gradient.data_ptr() == view.data_ptr() and gradient.stride() == view.stride()
