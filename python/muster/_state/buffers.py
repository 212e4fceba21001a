"""Module buffers, such as BatchNorm's running means.

Every shard starts from the same buffer values. After the step, each buffer is set to its mean over the shards.
A buffer may require a gradient, so no operation here is recorded by autograd.
"""

from collections.abc import Iterable, Sequence
from functools import partial

import torch
from torch import Tensor, nn

from muster._internals import pytorch
from muster._results import Results
from muster._tensors.host_reads import HostReads
from muster._tensors.memory import is_on_device

# The dtypes that float32 cannot hold exactly.
_WIDE_DTYPES = (torch.int32, torch.int64, torch.float64)


class Buffers:
    """The buffers of a run's models, in the order in which the state stores them."""

    def __init__(self, named: list[tuple[str, Tensor]], modules: Iterable[nn.Module]) -> None:
        self.named = named
        self._tensors = [buffer for _, buffer in named]
        self.shapes = [buffer.shape for buffer in self._tensors]
        indices = {id(buffer): index for index, buffer in enumerate(self._tensors)}
        self.owners = [
            (module, key, indices[id(buffer)])
            for module in modules
            for key, buffer in pytorch.own_buffers(module).items()
            if buffer is not None
        ]
        # Constants that float32 would round. Every process has them, so they need not be stored.
        self._constants = {
            index: tensor.detach().clone() for index, tensor in enumerate(self._tensors) if not fits_float32(tensor)
        }
        self.replaced_caches: list[str] = []

    def absorb_reassignments(self) -> None:
        """Move the values of buffers that a module has reassigned (``self.mean = ...``) back into their tensors."""
        assigned = []
        for module, key, index in self.owners:
            name, buffer = self.named[index]
            current = pytorch.own_buffers(module).get(key)
            shape = self.shapes[index]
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
        """Return a copy of the buffers' values. Call this before computing a shard."""
        self.absorb_reassignments()
        return [buffer.detach().clone() for buffer in self._tensors]

    @torch.no_grad()
    def write_contribution(
        self, before: Sequence[Tensor], outputs: Sequence[Tensor], results: Results, reads: HostReads
    ) -> None:
        """Write a shard's values to ``outputs``, restore the buffers, and add those that changed to ``results``."""
        self.absorb_reassignments()
        flags: dict[torch.device, dict[int, Tensor]] = {}
        for index, (buffer, old, output) in enumerate(zip(self._tensors, before, outputs, strict=True)):
            if buffer.is_complex():
                output.zero_()
            else:
                # For wide dtypes, send the change, which fits in float32 even if the value does not.
                output.copy_(buffer - old if buffer.dtype in _WIDE_DTYPES else buffer)
            if is_on_device(buffer.device):
                flags.setdefault(buffer.device, {})[index] = (buffer != old).any()
                buffer.copy_(old)
            elif not torch.equal(buffer, old):
                self._record_changes(results, [index], [True])
                buffer.copy_(old)
        for by_index in flags.values():
            reads.add(torch.stack([*by_index.values()]), partial(self._record_changes, results, list(by_index)))

    def _record_changes(self, results: Results, indices: Sequence[int], flags: Sequence[float]) -> None:
        for index, is_changed in zip(indices, flags, strict=True):
            if not is_changed:
                continue
            if self._tensors[index].is_complex():
                raise RuntimeError(f"the complex buffer {self.named[index][0]} changed; store it as a real tensor")
            results.changed_buffers.append(index)

    @torch.no_grad()
    def apply(self, changed: Iterable[int], means: Sequence[Tensor], fraction: float = 1.0) -> None:
        """Set the buffers that any shard changed to their means over the ``fraction`` of shards that had samples."""
        for index in changed:
            buffer = self._tensors[index]
            mean = means[index]
            if fraction != 1:
                unchanged = 0 if buffer.dtype in _WIDE_DTYPES else buffer.to(mean)
                mean = unchanged + (mean - unchanged) / fraction
            if buffer.dtype in _WIDE_DTYPES:
                buffer.add_((mean if buffer.is_floating_point() else mean.round()).to(buffer))
            else:
                buffer.copy_(mean)

    @torch.no_grad()
    def save(self, views: Sequence[Tensor], snapshot: Sequence[Tensor] | None = None) -> dict[int, Tensor]:
        """Copy the buffers or a ``snapshot`` to float32 ``views``. Returns those that were rounded, by index."""
        if snapshot is None:
            self.absorb_reassignments()
        exact = {}
        for index, (buffer, view) in enumerate(zip(snapshot or self._tensors, views, strict=True)):
            view.copy_(buffer.real if buffer.is_complex() else buffer)
            is_constant = index in self._constants and torch.equal(buffer, self._constants[index])
            if not is_constant and not fits_float32(buffer):
                exact[index] = buffer
        return exact

    @torch.no_grad()
    def load(self, views: Sequence[Tensor], exact: dict[int, Tensor]) -> None:
        """Restore the buffers written by :meth:`save`."""
        for index, (buffer, view) in enumerate(zip(self._tensors, views, strict=True)):
            constant = self._constants.get(index)
            is_constant = constant is not None and torch.equal(view, constant.real.float().cpu())
            buffer.copy_(exact.get(index, self._constants[index] if is_constant else view))


def fits_float32(tensor: Tensor) -> bool:
    """Return whether a tensor can be stored as float32 without rounding."""
    if tensor.is_complex():
        return False
    return tensor.dtype not in _WIDE_DTYPES or torch.equal(tensor.float().to(tensor.dtype), tensor)
