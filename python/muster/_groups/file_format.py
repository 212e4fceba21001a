"""The safetensors file of one position of a replica group. docs/internals/group-checkpoints.md defines the format."""

import json
import math
import mmap
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor

from muster._groups.layout import OWNER, Layout, Part
from muster._host.files import accessible_path
from muster._state.export import encode_header, torch_dtype

VERSION = 1
_GROUP_KEY = "muster.group"
_OFFSETS_KEY = "DCP_SHARDING_INFO"


class Entry(NamedTuple):
    """A tensor in a file. ``details`` has its ``kind``, and the fields of that kind."""

    values: Tensor
    part: Part
    details: dict[str, Any]


class File(NamedTuple):
    """A file's content. The entries' values keep the file mapped."""

    position: int
    group_size: int
    fingerprint: str
    entries: dict[str, Entry]
    objects: bytes


def encode(layout: Layout, entries: Mapping[str, Entry], objects: bytes) -> list[Tensor]:
    """Return tensors whose bytes, one after another, form a file. The entries' values are not copied."""
    stored_objects = Entry(from_bytes(objects), Part.whole([len(objects)], OWNER), {"kind": "objects"})
    entries = dict(sorted({**entries, _objects_name(layout.position): stored_objects}.items()))
    group = {
        "version": VERSION,
        "position": layout.position,
        "group_size": layout.size,
        "layout": layout.fingerprint,
        "missing": layout.missing_keys,
        "tensors": {name: {"shape": e.part.shape, "role": e.part.role, **e.details} for name, e in entries.items()},
    }
    offsets = {name: {"saved_offsets": entry.part.offsets} for name, entry in entries.items()}
    metadata = {_GROUP_KEY: json.dumps(group), _OFFSETS_KEY: json.dumps(offsets)}
    header, names = encode_header({name: entry.values for name, entry in entries.items()}, metadata)
    return [from_bytes(header), *(entries[name].values for name in names)]


def read(path: str) -> File:
    """Map the file at the start of ``path``."""
    try:
        with accessible_path(path) as accessible, open(accessible, "rb") as file:
            # torch.frombuffer expects writable memory. A private mapping copies nothing until it is written to.
            data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        start = 8 + int.from_bytes(data[:8], "little")
        header = json.loads(data[8:start])
        group = json.loads(header["__metadata__"][_GROUP_KEY])
        if group["version"] > VERSION:
            raise RuntimeError(
                f"the saved state has format version {group['version']}, but this version of Muster reads only up to"
                f" version {VERSION}; upgrade Muster"
            )
        offsets = json.loads(header["__metadata__"][_OFFSETS_KEY])
        entries = {}
        for name, details in group["tensors"].items():
            stored = header[name]
            sizes = tuple(header[name]["shape"])
            part = Part(tuple(details["shape"]), tuple(offsets[name]["saved_offsets"]), sizes, details["role"])
            values = _view(data, start + stored["data_offsets"][0], torch_dtype(stored["dtype"]), sizes)
            entries[name] = Entry(values, part, details)
        objects = entries.pop(_objects_name(group["position"])).values.numpy().tobytes()
        return File(group["position"], group["group_size"], group["layout"], entries, objects)
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{path} is truncated, or is not a state file of a replica group") from error


def as_bytes(values: Tensor) -> Tensor:
    """Return the bytes of a tensor in row-major order, without a copy if it is contiguous."""
    dense = values.resolve_conj().resolve_neg().contiguous()
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


def from_bytes(data: bytes) -> Tensor:
    """Return a copy of ``data`` as a tensor."""
    return _view(bytearray(data), 0, torch.uint8, (len(data),))


def _view(data: mmap.mmap | bytearray, start: int, dtype: torch.dtype, sizes: tuple[int, ...]) -> Tensor:
    if 0 in sizes:
        return torch.empty(sizes, dtype=dtype, device="cpu")
    return torch.frombuffer(data, dtype=dtype, count=math.prod(sizes), offset=start).view(sizes)


def _objects_name(position: int) -> str:
    return f"muster.objects.{position}"
