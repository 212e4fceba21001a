"""Moves a large state from the shared memory to the device one piece at a time, while the rank is still reading it."""

from bisect import bisect_right
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import torch
from torch import Tensor

from muster._tensors.memory import num_bytes, release_pages

# Returns the stored values of a view of the shared memory.
Read = Callable[[Tensor], Tensor]

# Smaller tensors are loaded from the shared memory.
_MIN_BYTES = 1 << 16


def read_in_place(view: Tensor) -> Tensor:
    """The :data:`Read` of a state that is wholly in the shared memory."""
    return view


@dataclass
class Target:
    """A view of the shared memory whose values belong on a device."""

    view: Tensor
    device: torch.device
    # A contiguous tensor to overwrite. Without one, the first piece allocates it.
    values: Tensor | None = None


class Upload:
    """An upload in progress. It has the tensors that have been moved so far."""

    def __init__(self, memory: Tensor, targets: Iterable[Target]) -> None:
        self._address = memory.data_ptr()
        self._targets = {target.view.data_ptr(): target for target in targets if num_bytes(target.view) >= _MIN_BYTES}
        self._starts = sorted(self._targets)

    def move(self, start: int, end: int) -> None:
        """Move a range of the memory's float32 values, and free its pages."""
        first = self._address + 4 * start
        last = self._address + 4 * end
        for address in self._starts[max(0, bisect_right(self._starts, first) - 1) : bisect_right(self._starts, last)]:
            target = self._targets[address]
            _move_bytes(target, start=max(0, first - address), end=min(num_bytes(target.view), last - address))

    def take(self, view: Tensor) -> Tensor:
        """Return the values of a view. This is a :data:`Read` that forgets them, so that they can be freed."""
        target = self._targets.pop(view.data_ptr(), None) if view.numel() else None
        return view if target is None or target.values is None else target.values


def _move_bytes(target: Target, start: int, end: int) -> None:
    if start >= end:
        return
    if target.values is None:
        target.values = torch.empty_like(target.view, device=target.device)
    source = target.view.view(-1).view(torch.uint8)[start:end]
    if target.values.dtype == target.view.dtype:
        target.values.view(-1).view(torch.uint8)[start:end].copy_(source)
    else:
        # The memory holds a half-precision parameter as float32.
        target.values.view(-1)[start // 4 : end // 4].copy_(source.view(torch.float32))
    release_pages(source)
