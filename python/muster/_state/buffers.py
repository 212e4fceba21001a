"""Module buffers, such as BatchNorm's running means, and how the state stores them.

A buffer may require a gradient, so no operation here is recorded by autograd.
"""

from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor, nn

from muster._internals import pytorch
from muster._state.large_buffers import copy_buffer, is_large, restore_buffer, watch_large
from muster._tensors.memory import num_bytes

# The dtypes that float32 cannot hold exactly.
_WIDE_DTYPES = (torch.int32, torch.int64, torch.float64)
NARROW_FLOATS = (torch.float32, torch.bfloat16, torch.float16)

# Large buffers are summed with the gradients, even if they turn out to be constant, up to this number of elements in
# total. A model with more gradients than that may have as many.
_MIN_REDUCED_SIZE = 1 << 18


class Buffers:
    """The dense buffers of a run's models, in the order in which the state stores them."""

    def __init__(self, named: list[tuple[str, Tensor]], modules: Iterable[nn.Module], num_gradients: int) -> None:
        self.named = named
        self._tensors = [buffer for _, buffer in named]
        self._shapes = [buffer.shape for buffer in self._tensors]
        indices = {id(buffer): index for index, buffer in enumerate(self._tensors)}
        self.owners = [
            (module, key, indices[id(buffer)])
            for module in modules
            for key, buffer in pytorch.own_buffers(module).items()
            if id(buffer) in indices
        ]
        """Each module that has a buffer, with the buffer's key in that module and its index in ``named``."""
        self._large = watch_large(named)
        self.reduced = _choose_reduced(self._tensors, max(_MIN_REDUCED_SIZE, num_gradients))
        """The indices of the buffers that have a place in a gradient area."""
        self.reduced_shapes = [self._shapes[index] for index in self.reduced]
        # Constants that float32 would round. Every process has them, so they need not be stored.
        self._constants = {
            index: copy_buffer(tensor) for index, tensor in enumerate(self._tensors) if not fits_float32(tensor)
        }
        self.reserve_bytes = sum(num_bytes(tensor) for tensor in self._tensors if _may_outgrow_float32(tensor))
        """The space to reserve for the result of :meth:`save`."""
        # For each large buffer, the copy that `save` last wrote to its view, and whether the view alone restores it.
        self._written: dict[int, tuple[Tensor, bool]] = {}
        self.replaced_caches: list[str] = []

    def absorb_reassignments(self) -> None:
        """Move the values of buffers that a module has reassigned (``self.mean = ...``) back into their tensors."""
        assigned = []
        for module, key, index in self.owners:
            name, buffer = self.named[index]
            current = pytorch.own_buffers(module).get(key)
            shape = self._shapes[index]
            if current is not buffer and key in pytorch.non_persistent_buffers(module):
                # Such a buffer is usually a cache, which must stay consistent with the module's other attributes.
                if name not in self.replaced_caches:
                    self.replaced_caches.append(name)
            elif current is None or current.shape != shape or current.dtype != buffer.dtype:
                found = "None" if current is None else f"{current.dtype} {list(current.shape)}"
                raise RuntimeError(
                    f"the buffer {name} changed from {buffer.dtype} {list(shape)} to {found}; register it with its"
                    " final shape and dtype, or with persistent=False if it is a cache"
                )
            elif current is not buffer:
                assigned.append((module, key, buffer, current.detach().clone()))
        for module, key, buffer, value in assigned:
            buffer.detach().copy_(value)
            pytorch.own_buffers(module)[key] = buffer

    def snapshot(self) -> list[Tensor]:
        """Return a copy of the buffers' values, which must not be modified."""
        self.absorb_reassignments()
        return list(map(copy_buffer, self._tensors))

    def restore(self, snapshot: Sequence[Tensor]) -> None:
        """Return to the values of a :meth:`snapshot`."""
        self.absorb_reassignments()
        for buffer, copy in zip(self._tensors, snapshot, strict=True):
            restore_buffer(buffer, copy)

    def check(self, is_full: bool) -> None:
        """End a step. With ``is_full``, raise an error if a change to a large buffer has been missed."""
        for large in self._large.values():
            large.end_step(is_full)

    @torch.no_grad()
    def save(
        self, views: Sequence[Tensor], write: Callable[[Tensor, Tensor], None], snapshot: Sequence[Tensor] | None
    ) -> dict[int, Tensor]:
        """Copy the buffers or a ``snapshot`` to float32 ``views``. Returns those that were rounded, by index."""
        if snapshot is None:
            self.absorb_reassignments()
            snapshot = [self._large[i].copy() if i in self._large else each for i, each in enumerate(self._tensors)]
        exact = {}
        for index, (values, view) in enumerate(zip(snapshot, views, strict=True)):
            written, is_restorable = self._written.get(index, (None, False))
            if values is not written:
                write(view, values.real if values.is_complex() else values)
                is_constant = index in self._constants and torch.equal(values, self._constants[index])
                is_restorable = is_constant or fits_float32(values)
                if index in self._large:
                    self._written[index] = values, is_restorable
            if not is_restorable:
                exact[index] = values
        return exact

    def forget_views(self) -> None:
        """Make the next :meth:`save` write every buffer."""
        self._written.clear()

    @torch.no_grad()
    def load(self, views: Sequence[Tensor], exact: dict[int, Tensor]) -> None:
        """Restore the buffers written by :meth:`save`."""
        self.forget_views()
        for index, (buffer, view) in enumerate(zip(self._tensors, views, strict=True)):
            constant = self._constants.get(index)
            is_constant = constant is not None and torch.equal(view, constant.real.float().cpu())
            values = exact.get(index, self._constants[index] if is_constant else view)
            # An expanded tensor cannot be written, so it is constant.
            if 0 not in buffer.stride() or buffer.is_contiguous():
                buffer.copy_(values)


def fits_float32(tensor: Tensor) -> bool:
    """Return whether a tensor can be stored as float32 without rounding."""
    if tensor.is_complex():
        return False
    return tensor.dtype not in _WIDE_DTYPES or torch.equal(tensor.float().to(tensor.dtype), tensor)


def _may_outgrow_float32(buffer: Tensor) -> bool:
    """Return whether a large buffer of a wide dtype is still blank, like a table of timestamps before training."""
    return buffer.dtype in _WIDE_DTYPES and is_large(buffer) and bool(buffer.min() == buffer.max())


def _choose_reduced(buffers: Sequence[Tensor], limit: int) -> list[int]:
    """Return the small buffers, and the smallest of the large ones that float32 can hold, up to ``limit`` elements."""
    chosen = [index for index, buffer in enumerate(buffers) if not is_large(buffer)]
    large = [index for index, buffer in enumerate(buffers) if is_large(buffer) and buffer.dtype in NARROW_FLOATS]
    total = 0
    for index in sorted(large, key=lambda index: buffers[index].numel()):
        total += buffers[index].numel()
        if total <= limit:
            chosen.append(index)
    return sorted(chosen)
