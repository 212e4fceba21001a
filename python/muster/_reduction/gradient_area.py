"""A flat vector for the dense gradients and the buffers of one shard, or for their mean.

It is in the memory that the program shares with its Muster rank, or on the model's device.
"""

import math
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from muster._reduction.vector import MOVED_BLOCK_SIZE, Vector, add_values
from muster._reduction.wire_format import DtypeLayout
from muster._tensors.memory import is_on_device, like

# This hook requires PyTorch 2.1 or later.
HAS_GRADIENT_HOOK = hasattr(Tensor, "register_post_accumulate_grad_hook")

# The number of elements that are scaled and then summed at a time, while they are in the CPU cache.
_BLOCK_SIZE = 1 << 17
# The number of elements on a device that are converted to float32 at a time.
_DEVICE_BLOCK_SIZE = 1 << 23
# The same for an addition.
_ADDED_BLOCK_SIZE = 1 << 22
# An estimated norm reads the start of each stretch of elements, so it is at most four times too high.
_SAMPLE_SIZE = 1 << 10
_STRETCH_SIZE = 1 << 14
_MIN_ESTIMATED_SIZE = 1 << 20
# Gradients smaller than this are copied after the backward pass, because a hook would cost more than it saves.
_MIN_MOVED_SIZE = 1 << 14

NamedParameters = Sequence[tuple[str, nn.Parameter]]


class Area(Vector):
    """Storage with one of ``views`` per parameter, then ``buffer_views``, and optionally a ``flag``."""

    def __init__(self, named: NamedParameters, buffers: Sequence[torch.Size], tail: Tensor) -> None:
        """``tail`` holds the buffers and the flag."""
        num_gradients = sum(parameter.numel() for _, parameter in named)
        super().__init__(tail.device, num_gradients, length=num_gradients + len(tail))
        self.parameter_layout = DtypeLayout((parameter.numel(), parameter.dtype) for _, parameter in named)
        sizes = [shape.numel() for shape in buffers]
        *chunks, self.flag = tail.split_with_sizes([*sizes, len(tail) - sum(sizes)])
        self.named = named
        self.views: Sequence[Tensor] = []
        self.buffer_views = [chunk.view(shape) for chunk, shape in zip(chunks, buffers, strict=True)]
        self.is_on_device = is_on_device(tail.device)
        # The parameters whose gradient the backward pass has produced, and those whose `.grad` is now a view.
        self._seen: set[int] = set()
        self._moved: set[int] = set()
        # The views that hold zeros for the next call of `store`.
        self._cleared: set[int] = set()
        # For each view that was lent to autograd, a weak reference that lives as long as autograd's tensor.
        self._loans: dict[int, Callable[[], object]] = {}
        self.on_gradient: Callable[[int], None] | None = None
        """If set, this is called with each parameter whose gradient the backward pass has produced.

        That of a first micro-batch is then in the area, and may be read from then on.
        """
        self.pending_check: Callable[[], None] | None = None
        """A search for non-finite gradients. It is not needed if their mean turns out to be finite."""
        self.staging: Area | None = None
        """If set, this holds each micro-batch's ``.grad`` until it is stored or added here."""
        self.pending_factor = 1.0
        """The factor that has yet to be applied to the gradients."""
        self.used: set[int] = set()
        """The parameters that have had a gradient since the last call of :meth:`store`."""

    def convert_into(self, target: "GradientArea") -> None:
        """Overwrite another area with these values times the pending factor."""
        if self.device == target.device or self.pending_factor == 1:
            self.copy_to(target.flat, start=0)
            target.multiply(self.pending_factor)
            return
        for part, block in self._scaled_blocks(target):
            part.copy_(block)

    def add_to(self, target: "GradientArea") -> None:
        """Add the values to another area, with the same result as if this one were float32 and scaled."""
        for part, block in self._scaled_blocks(target):
            add_values(part, block)

    def reset(self) -> None:
        """Prepare the area for a new shard."""
        self.on_gradient = self.pending_check = self.staging = None
        self.pending_factor = 1.0
        self._cleared.clear()
        self.flag.zero_()

    def settle(self) -> None:
        """Run the pending check, and apply the pending factor if possible, once the area is no longer being read."""
        if self.pending_check:
            self.pending_check()
        factor = self.pending_factor
        self.reset()
        self.scale(factor)

    @contextmanager
    def moving_gradients(self, is_first: bool) -> Iterator["Area | None"]:
        """Move each ``.grad`` of a micro-batch into an area, as soon as the backward pass produces it.

        The loop can still read and change ``.grad``, which is then a view of that area. The context gives the area.
        """
        target = self.staging or self
        # For later micro-batches, this area holds the sum so far.
        is_moving = is_first or self.staging is not None
        hook = target._move if is_moving else self._report
        min_size = 0 if target.on_gradient else _MIN_MOVED_SIZE
        target._seen.clear()
        hooks: list[RemovableHandle] = []
        if HAS_GRADIENT_HOOK and (is_moving or self.on_gradient):
            hooks = [
                parameter.register_post_accumulate_grad_hook(partial(hook, index))
                for index, (_, parameter) in enumerate(self.named)
                if parameter.requires_grad and parameter.numel() >= min_size
            ]
        try:
            yield target if is_moving else None
        finally:
            for handle in hooks:
                handle.remove()

    def lend(self, parameter: Tensor) -> Tensor | None:
        """Return the memory of a parameter's view, if it is still unused, for autograd to sum the gradient in.

        The result is not a view, and has a storage of its own. Call this only within :meth:`moving_gradients`.
        """
        index = next((index for index, (_, known) in enumerate(self.named) if known is parameter), None)
        if index is None or index in self._seen or self._is_lent(index) or self.is_on_device:
            return None
        view = self.views[index]
        if (view.dtype, view.device) != (parameter.dtype, parameter.device) or not view.is_contiguous():
            return None
        memory = view.view(torch.uint8).numpy()
        self._loans[index] = weakref.ref(memory)
        return torch.frombuffer(memory, dtype=view.dtype).view(view.shape).data

    def clear(self, index: int) -> None:
        """Give a parameter zeros ahead of :meth:`store`, which then leaves them alone unless there is a gradient."""
        self.views[index].zero_()
        self._cleared.add(index)

    def store(self, gradients: Sequence[Tensor | None]) -> None:
        """Overwrite the area with ``gradients``, where None stands for zeros."""
        # The loop may have assigned one parameter's moved gradient to another.
        sources = [
            gradient.clone() if gradient is not None and self._is_misplaced(gradient, view) else gradient
            for gradient, view in zip(gradients, self.views, strict=True)
        ]
        untouched = self._cleared.difference(self._seen, self._loans)
        for index, (gradient, view) in enumerate(zip(sources, self.views, strict=True)):
            if gradient is None:
                if index not in untouched:
                    view.zero_()
            elif not (self._moved and _is_alias(gradient, view)):
                view.copy_(gradient)
        self.used = {index for index, gradient in enumerate(gradients) if gradient is not None}
        self._moved.clear()
        self._cleared.clear()

    def add(self, gradients: Sequence[Tensor | None], factor: float) -> None:
        """Add ``gradients`` times ``factor`` to the area."""
        self.apply_pending_factor()
        for index, gradient in enumerate(gradients):
            if gradient is not None:
                self._add_gradient(self.views[index], gradient, factor)
                self.used.add(index)

    def preview_sum(self, index: int, gradient: Tensor | None, factor: float, out: Tensor) -> None:
        """Write the values that :meth:`add` would give a view to ``out``. No factor may be pending."""
        out.copy_(self.views[index])
        if gradient is not None and not gradient.is_sparse:
            self._add_gradient(out, gradient.detach(), factor)

    def apply_pending_factor(self) -> None:
        """Multiply the gradients by the pending factor now, in their own dtype."""
        self.multiply(self.pending_factor)
        self.pending_factor = 1.0

    def scale(self, factor: float) -> None:
        """Multiply the gradients by ``factor``, or else make it the pending factor."""
        if self._defers_scaling():
            self.pending_factor = factor
        else:
            self.multiply(factor)

    def multiply(self, factor: float) -> None:
        """Multiply the gradients by ``factor`` now."""
        if factor != 1:
            for run in self._runs:
                run.mul_(factor)

    def gradient(self, index: int) -> Tensor:
        """Return the ``.grad`` for a parameter, if this area is the mean."""
        # Assigning to `grad.data` must not point the view itself away from the area.
        return self.views[index].detach().to(self.named[index][1].device)

    def measure_and_scale(self, factor: float) -> float:
        """Return the norm of gradients on the CPU, and :meth:`scale` them. The norm does not depend on the layout."""
        squares = 0.0
        is_deferred = self._defers_scaling()
        blocks = self._float32_blocks(_BLOCK_SIZE) if is_deferred else self._blocks
        for block in blocks:
            squares += float(torch.dot(block, block))
            if factor != 1 and not is_deferred:
                block.mul_(factor)
        if is_deferred:
            self.pending_factor = factor
        return math.sqrt(squares)

    def estimate_norm(self) -> float:
        """Return the norm of gradients on the CPU, from a sample if there are many."""
        norms = []
        for run in self._runs:
            values = run
            factor = 1.0
            if len(run) >= _MIN_ESTIMATED_SIZE:
                values = run.unfold(0, _SAMPLE_SIZE, _STRETCH_SIZE)
                factor = math.sqrt(_STRETCH_SIZE / _SAMPLE_SIZE)
            norms.append(factor * float(torch.linalg.vector_norm(values, dim=-1, dtype=torch.float32).norm()))
        return math.hypot(*norms)

    def device_norms(self, is_exact: bool) -> Tensor:
        """Return the norms of parts of the gradients. With ``is_exact``, they do not depend on the layout."""
        blocks = self._float32_blocks(_DEVICE_BLOCK_SIZE) if is_exact else self._runs
        return torch.stack([torch.linalg.vector_norm(block, dtype=torch.float32) for block in blocks])

    def scale_and_check(self, factor: float) -> str:
        """Multiply the area by ``factor``. Returns a description of its first non-finite value, or an empty string."""
        # Summing detects non-finite values without allocating memory. If the sum merely overflows, the search below
        # finds nothing.
        total = 0.0
        for block in self._blocks:
            if factor != 1:
                block.mul_(factor)
            total += float(block.sum())
        return "" if math.isfinite(total) else self.find_not_finite()

    def is_finite(self) -> bool:
        """Return whether all gradients are finite. This waits for the device."""
        return all(math.isfinite(bound) for run in self._runs if len(run) for bound in run.aminmax())

    def find_not_finite(self) -> str:
        """Return a description of the first non-finite value, or an empty string."""
        for (name, _), view in zip(self.named, self.views, strict=True):
            is_not_finite = ~view.isfinite().flatten()
            if is_not_finite.any():
                element = int(is_not_finite.byte().argmax())
                value = str(float(view.flatten()[element])).replace("nan", "NaN")
                return f"{value} in {name}, element {element}"
        return ""

    def _place_gradients(self, memory: Tensor, runs: Sequence[Tensor], sizes: Sequence[list[int]]) -> None:
        """Keep the gradients in ``runs``, which are vectors in ``memory``. Each holds gradients of its ``sizes``."""
        chunks = [chunk for run, parts in zip(runs, sizes, strict=True) for chunk in run.split_with_sizes(parts)]
        self.views = [like(parameter, chunk) for (_, parameter), chunk in zip(self.named, chunks, strict=True)]
        self._runs = runs
        self.layout = DtypeLayout((len(run), run.dtype) for run in runs)
        self._blocks = runs if self.is_on_device else [block for run in runs for block in run.split(_BLOCK_SIZE)]
        self._addresses = range(memory.data_ptr(), memory.data_ptr() + memory.numel() * memory.element_size())

    def _scaled_blocks(self, target: "GradientArea") -> Iterator[tuple[Tensor, Tensor]]:
        """Yield each part of ``target`` with this area's scaled values, which stay on this device."""
        size = _ADDED_BLOCK_SIZE if self.device == target.device else MOVED_BLOCK_SIZE
        scratch = torch.empty(min(target.length, size), dtype=torch.float32, device=self.device)
        for start in range(0, target.length, size):
            block = scratch[: target.length - start]
            self.copy_to(block, start)
            if self.pending_factor != 1:
                block[: max(0, self.num_gradients - start)].mul_(self.pending_factor)
            yield target.flat[start : start + len(block)], block

    def _float32_blocks(self, size: int) -> Iterator[Tensor]:
        length = self.num_gradients
        for start in range(0, length, size):
            pieces = [piece.float() for piece in self.pieces(start, min(start + size, length))]
            # A kernel's order of summation can depend on the alignment.
            is_aligned = len(pieces) == 1 and pieces[0].storage_offset() % 16 == 0
            yield pieces[0] if is_aligned else torch.cat(pieces)

    def _add_gradient(self, total: Tensor, gradient: Tensor, factor: float) -> None:
        total.add_(gradient.to(total.device), alpha=factor)

    def _defers_scaling(self) -> bool:
        return self.on_gradient is not None

    def _report(self, index: int, parameter: Tensor) -> None:
        if (
            index not in self._seen
            and type(parameter.grad) is Tensor
            and not parameter.grad.is_sparse
            and self.on_gradient
        ):
            self._seen.add(index)
            self.on_gradient(index)

    def _move(self, index: int, parameter: Tensor) -> None:
        gradient = parameter.grad
        view = self.views[index]
        # Move only once: the loop may have kept the first gradient before it cleared `.grad` for another pass.
        if index in self._seen or gradient is None or type(gradient) is not type(view) or gradient.requires_grad:
            return
        if gradient.is_sparse:
            return
        is_lent = self._is_lent(index)
        if is_lent and not _is_alias(gradient, view):
            # The view may hold the partial sum of an outer backward pass, as with reentrant activation checkpointing.
            return
        if (gradient.layout, gradient.dtype, gradient.device) == (torch.strided, view.dtype, view.device):
            self._moved.add(index)
            # Unlike the views, each result of `.data` has a version counter of its own.
            parameter.grad = view.data if is_lent else view.data.copy_(gradient)
        elif self.on_gradient:
            view.copy_(gradient)
        self._seen.add(index)
        if self.on_gradient:
            self.on_gradient(index)

    def _is_lent(self, index: int) -> bool:
        return index in self._loans and self._loans[index]() is not None

    def _is_misplaced(self, gradient: Tensor, view: Tensor) -> bool:
        if not self._moved:
            return False
        return not _is_alias(gradient, view) and self._contains(gradient)

    def _contains(self, tensor: Tensor) -> bool:
        return tensor.data_ptr() in self._addresses


class GradientArea(Area):
    """An area that is the float32 vector ``flat``."""

    def __init__(self, named: NamedParameters, buffers: Sequence[torch.Size], flat: Tensor) -> None:
        sizes = [parameter.numel() for _, parameter in named]
        super().__init__(named, buffers, tail=flat[sum(sizes) :])
        self.flat = flat
        self.gradients = flat[: sum(sizes)]
        self._place_gradients(flat, [self.gradients], [sizes])

    def pieces(self, start: int, end: int) -> list[Tensor]:
        return [self.flat[start:end]]

    def add_to(self, target: "GradientArea") -> None:
        if self.pending_factor == 1:
            add_values(target.flat, self.flat)
        else:
            super().add_to(target)


def _is_alias(gradient: Tensor, view: Tensor) -> bool:
    return gradient.data_ptr() == view.data_ptr() and gradient.stride() == view.stride()
