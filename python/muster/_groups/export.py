"""Merges the weights of a replica group's members into one .safetensors file."""

import itertools
import math
import os
import time
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from muster._groups.file_format import as_bytes
from muster._groups.layout import OWNER, Layout, Part
from muster._host.polling import backing_off
from muster._internals import distributed
from muster._state.export import encode_header, write_pieces
from muster._warnings import warn

_PIECE_BYTES = 64 << 20
_ARRIVAL_TIMEOUT_S = 60.0
_POLL_INTERVAL_S = 0.01
_calls = itertools.count()


def export(path: str | os.PathLike[str], weights: Mapping[str, Any], buffers: Collection[str] = ()) -> None:
    """Write the union of the members' ``state_dict``s atomically at position 0, one piece of a tensor at a time.

    This is a collective. All members return once the file is complete, or raise the same error. ``buffers`` are the
    keys whose values may differ between members, which causes a warning instead of an error.
    """
    if dist.is_initialized():
        _wait_for_members()
    layout = Layout(weights, buffers)
    shapes = {name: torch.empty(it.shape, dtype=it.dtype, device="meta") for name, it in layout.tensors.items()}
    header, names = encode_header(shapes, {})
    pieces = (piece for name in names for piece in _gather(layout, name, weights))
    errors: list[OSError | None] = [None]
    if layout.position == 0:
        try:
            write_pieces(path, header, pieces)
        except OSError as error:
            errors = [error]
    # The other members send their parts here. After an error, position 0 must still receive them.
    for _ in pieces:
        pass
    if layout.size > 1:
        dist.broadcast_object_list(errors, src=0)
    if errors[0] is not None:
        raise errors[0]
    if layout.position == 0 and layout.differing_buffers:
        warn(
            f"buffers such as {layout.differing_buffers[0]} differ between the members of the replica group;"
            f" {path} has the values of the lowest position",
            kind="unknowable",
        )


def _wait_for_members() -> None:
    """Meet in the store. A collective could hang, or be paired with an unrelated one of an absent member."""
    store = distributed.default_store()
    call = next(_calls)
    key = f"muster/export/{call}"
    size = dist.get_world_size()
    deadline = time.monotonic() + _ARRIVAL_TIMEOUT_S
    pauses = backing_off(_POLL_INTERVAL_S)
    store.add(key, 1)
    while (num_arrived := store.add(key, 0)) < size:
        if time.monotonic() > deadline:
            raise RuntimeError(
                f"only {num_arrived} of the {size} members of the replica group called run.export() within"
                f" {_ARRIVAL_TIMEOUT_S:g} s; call it on every member, not under `if run.is_first`. If some members"
                " are busy for longer, call torch.distributed.barrier() first"
            )
        time.sleep(next(pauses))


def _gather(layout: Layout, name: str, weights: Mapping[str, Tensor]) -> Iterator[Tensor]:
    """Yield consecutive pieces of a whole tensor at position 0. Other members send their parts, and yield nothing."""
    dtype, shape, _, owners = layout.tensors[name]
    element_bytes = torch.empty(0, dtype=dtype, device="meta").element_size()
    for box in _split(Part.whole(shape, OWNER), _PIECE_BYTES // element_bytes):
        own = None
        if layout.position in owners:
            own = layout.values(name, weights[name])[owners[layout.position].overlap(box)]
        if layout.position != 0:
            if own is not None and own.numel():
                _send(own)
            continue
        piece = torch.empty(box.sizes, dtype=dtype, device="cpu")
        for position, part in owners.items():
            target = piece[box.overlap(part)]
            if position == 0:
                assert own is not None
                target.copy_(own)
            elif target.numel():
                received = torch.empty(target.shape, dtype=dtype, device=_transport_device())
                dist.recv(as_bytes(received), src=position)
                target.copy_(received)
        yield as_bytes(piece)


def _send(values: Tensor) -> None:
    """Send a tensor to position 0, and wait for the transfer."""
    data = as_bytes(values).to(_transport_device())
    dist.send(data, dst=0)
    # NCCL only queues a send, but starts its timeout at once. The last one would have to outlast the whole export.
    if data.device.type != "cpu":
        getattr(torch, data.device.type).current_stream(data.device).synchronize()


def _split(box: Part, max_elements: int, dim: int = 0) -> Iterator[Part]:
    """Split a box into boxes that are consecutive in row-major order."""
    if math.prod(box.sizes) <= max_elements:
        yield box
        return
    num_rows = max(max_elements // math.prod(box.sizes[dim + 1 :]), 1)
    offsets = list(box.offsets)
    sizes = list(box.sizes)
    for start in range(0, box.sizes[dim], num_rows):
        offsets[dim] = start
        sizes[dim] = min(num_rows, box.sizes[dim] - start)
        yield from _split(box._replace(offsets=tuple(offsets), sizes=tuple(sizes)), max_elements, dim + 1)


def _transport_device() -> str:
    """Return a type of device whose tensors the default process group can send."""
    if dist.get_backend() == "gloo":
        return "cpu"
    devices = [pair.partition(":")[0] for pair in dist.get_backend_config().split(",")]
    return "cpu" if "cpu" in devices else devices[0]
