"""Buffers to which the inner loop only adds, such as a router's tokens per expert. The shards' increases are summed."""

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from muster._state.buffers import Buffers
from muster._state.large_buffers import restore_buffer
from muster._tensors.dtensor import local

# An integer travels as two float32 digits in this base. Their sums are exact for up to 4,096 shards, and up to 2**36.
_BASE = 1 << 12


class Counters:
    """Converts between the counters among ``buffers`` and one float32 vector of their increases."""

    def __init__(self, buffers: Buffers, counters: Iterable[Tensor]) -> None:
        indices = {id(buffer): index for index, (_, buffer) in enumerate(buffers.named)}
        chosen = {id(counter) for counter in counters}
        if chosen - indices.keys():
            raise ValueError("counters has a tensor that is not a buffer of any model passed to muster.Run")
        self._buffers = buffers
        self._indices = sorted(indices[key] for key in chosen)
        self.named = dict(buffers.named[index] for index in self._indices)
        self._lengths = [local(each).numel() * (1 if each.is_floating_point() else 2) for each in self.named.values()]
        self.length = sum(self._lengths)
        """The length of the vector, which is 0 without counters."""

    @torch.no_grad()
    def take(self, before: Sequence[Tensor], device: torch.device) -> Tensor:
        """Return the increases since a snapshot of the buffers, and undo them."""
        self._buffers.absorb_reassignments()
        if replaced := [name for name in self._buffers.replaced_caches if name in self.named]:
            raise RuntimeError(f"the counter {replaced[0]} was replaced by another tensor; add to it in place")
        parts = []
        for index, counter in zip(self._indices, self.named.values(), strict=True):
            increase = (local(counter) - local(before[index])).flatten()
            digits = [increase] if counter.is_floating_point() else [increase // _BASE, increase % _BASE]
            parts += [digit.to(device, torch.float32) for digit in digits]
            restore_buffer(counter, before[index])
        return torch.cat(parts)

    def split(self, total: Tensor) -> dict[str, Tensor]:
        """Return each counter's increase by name, given a sum of results of :meth:`take`."""
        increases = {}
        for (name, counter), values in zip(self.named.items(), total.split(self._lengths), strict=True):
            if not counter.is_floating_point():
                high, low = values.long().view(2, -1)
                values = high * _BASE + low
            increases[name] = values.to(counter.device, counter.dtype).view(local(counter).shape)
        return increases

    @torch.no_grad()
    def add(self, name: str, increase: Tensor) -> None:
        """Apply one of the results of :meth:`split`."""
        counter = local(self.named[name])
        counter.add_(increase.to(counter.device))
