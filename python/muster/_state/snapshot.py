"""Copies a rank's part of a state on a device to host memory, from which the rank writes a checkpoint.

The contents are defined in the rank's Rust module ``attached::snapshot_plan``.
"""

import math
import os
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import NamedTuple

import torch
from torch import Tensor

from muster._host.files import accessible_path, is_same_file
from muster._tensors.memory import map_file, num_bytes, pin

# The "summed" and the "copied" ranges of the state. Each has a "start" and an "end", which count float32 values.
Plan = dict[str, list[dict[str, int]]]

# The number of values that one checksum covers.
_BLOCK_LEN = 1023


class _Piece(NamedTuple):
    """A view of the state's memory, and its current values, which may be on a device."""

    offset_bytes: int
    view: Tensor
    values: Tensor


class SnapshotBuffer:
    """A mapping of the rank's memory for snapshots. For a GPU it is pinned, which is slow, so it should be reused."""

    def __init__(self, path: str, device: torch.device) -> None:
        with accessible_path(path) as accessible, open(accessible, "r+b") as file:
            self._stat = os.fstat(file.fileno())
            self._bytes = map_file(file.fileno(), is_shared=True).view(torch.uint8)
        if device.type == "cuda":
            with torch.cuda.device(device):
                pin(self._bytes, device, owner=self)

    def maps(self, path: str) -> bool:
        """Return whether ``path`` still names this memory."""
        return is_same_file(path, self._stat)

    def fill(self, plan: Plan, memory: Tensor, on_device: Iterable[tuple[Tensor, Tensor]]) -> None:
        """Take a snapshot of the state's ``memory``. ``on_device`` pairs its outdated views with their values."""
        pieces = list(_pieces(memory, on_device))
        checksums = (_checksums([*_read(pieces, **bounds)]) for bounds in plan["summed"])
        copies = (data for bounds in plan["copied"] for data in _read(pieces, **bounds))
        position = 0
        gpus = set()
        for data in chain(checksums, copies):
            self._bytes[position : position + len(data)].copy_(data, non_blocking=data.is_cuda)
            position += len(data)
            if data.is_cuda:
                gpus.add(data.device)
        for gpu in gpus:
            torch.cuda.current_stream(gpu).synchronize()


def _read(pieces: Sequence[_Piece], start: int, end: int) -> Iterator[Tensor]:
    """Yield the bytes of a range of the state, from wherever they are."""
    start = 4 * start
    end = 4 * end
    while start < end:
        offset, view, values = pieces[bisect_right(pieces, start, key=lambda piece: piece.offset_bytes) - 1]
        # Only the elements of the range are converted, because a device may have no room for all.
        size = view.element_size()
        first = (start - offset) // size
        elements = values.detach().expand(view.shape).contiguous().view(-1)[first : math.ceil((end - offset) / size)]
        offset += first * size
        data = elements.to(view.dtype).view(torch.uint8)[start - offset : end - offset]
        yield data
        start += len(data)


def _checksums(parts: Sequence[Tensor]) -> Tensor:
    """Return the bytes of the wrapping sum of each block of a tensor. Its padding may be a separate part."""
    data = parts[0]
    if len(parts) > 1 or data.storage_offset() % 4:
        data = torch.cat([part.to(data.device) for part in parts])
    words = data.view(torch.int32)
    num_blocks = (len(words) - 1) // _BLOCK_LEN
    full_blocks = words[: num_blocks * _BLOCK_LEN].view(num_blocks, _BLOCK_LEN)
    last_block = words[num_blocks * _BLOCK_LEN :].view(1, -1)
    return torch.cat([rows.sum(1, dtype=torch.int32) for rows in (full_blocks, last_block)]).view(torch.uint8)


def _pieces(memory: Tensor, on_device: Iterable[tuple[Tensor, Tensor]]) -> Iterator[_Piece]:
    """Yield pieces that cover all of ``memory``, in order."""
    data = memory.view(torch.uint8)
    end = 0
    by_offset = {view.data_ptr() - memory.data_ptr(): (view, values) for view, values in on_device if view.numel()}
    for start, (view, values) in sorted(by_offset.items()):
        if end < start:
            yield _Piece(end, data[end:start], data[end:start])
        yield _Piece(start, view, values)
        end = start + num_bytes(view)
    yield _Piece(end, data[end:], data[end:])
