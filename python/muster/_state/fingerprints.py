"""Short summaries of tensors and samples, for comparing values that are too large to keep.

A hash would not do: floating-point values that another CPU or a smaller batch computes differ in their last bits.
"""

import math
import os
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass
from functools import cache
from typing import Any

import numpy
import torch
from torch import Tensor

# The length of a sketch. It is prime, so that it does not line up with the rows of a weight matrix.
_WIDTH = 251
# The number of elements that are converted to float32 at a time.
_CHUNK = _WIDTH * 1024
# The relative difference up to which two fingerprints match: about a hundred rounding errors of float32.
_TOLERANCE = 1e-5
# The depth to which nested samples are read. The limit also breaks reference cycles.
_MAX_DEPTH = 6
# A smaller value may be only the label of a text.
_MIN_ARRAY_BYTES = 16

# A checksum of the exact parts of a value, and a random projection and the rough norm of its floating-point parts.
# Checkpoints hold it, so it is a plain tuple.
Fingerprint = tuple[int, float, float]


def sketch(tensor: Tensor) -> Tensor:
    """Return a short, linear projection of a tensor that approximately preserves norms (a count sketch)."""
    values = tensor.detach()
    if values.layout != torch.strided:
        values = values.to_dense()
    if values.is_complex():
        values = torch.view_as_real(values)
    total = torch.zeros(_WIDTH, dtype=torch.float32, device=values.device)
    for number, chunk in enumerate(values.reshape(-1).split(_CHUNK)):
        rows = chunk.float()
        if padding := -len(rows) % _WIDTH:
            rows = torch.cat([rows, rows.new_zeros(padding)])
        rows = rows.view(-1, _WIDTH)
        total += (rows * _signs(number, len(rows)).to(rows.device)[:, None]).sum(0)
    return total.cpu().double()


def fingerprint(value: object) -> Fingerprint:
    """Return the fingerprint of nested tensors, arrays, images, numbers and strings.

    Strings beside an array are left out: they are usually paths and IDs, which may change while the data does not.
    """
    checksum = 0
    projection = 0.0
    norm = 0.0
    texts = []
    has_array = False
    for number, leaf in enumerate(_leaves(value, depth=0)):
        if isinstance(leaf, str):
            texts.append(leaf)
        elif isinstance(leaf, Tensor):
            summary = sketch(leaf).nan_to_num(0.0, 0.0, 0.0)
            projection += float((summary * _random_table().narrow(0, number % _CHUNK, _WIDTH)).sum())
            norm = math.hypot(norm, float(summary.norm()))
            has_array |= 4 * leaf.numel() >= _MIN_ARRAY_BYTES
        else:
            checksum = zlib.crc32(leaf, checksum)
            has_array |= len(leaf) >= _MIN_ARRAY_BYTES
    if not has_array:
        checksum = zlib.crc32(ascii(texts).encode(), checksum)
    return checksum, projection, norm


def matches(left: Fingerprint, right: Fingerprint) -> bool:
    """Return whether two fingerprints are those of equal values, up to rounding."""
    left_checksum, left_projection, left_norm = left
    right_checksum, right_projection, right_norm = right
    distance = math.dist((left_projection, left_norm), (right_projection, right_norm))
    return left_checksum == right_checksum and distance <= _TOLERANCE * max(left_norm, right_norm)


@cache
def _random_table() -> Tensor:
    # Checkpoints hold fingerprints, and NumPy guarantees that this generator's values never change.
    return torch.from_numpy(numpy.random.RandomState(0).uniform(-1, 1, 2 * _CHUNK).astype("float32"))


def _signs(chunk: int, count: int) -> Tensor:
    return _random_table().narrow(0, chunk % _CHUNK, count).sign()


def _leaves(value: Any, depth: int) -> Iterator[Tensor | bytes | str]:
    """Yield the floating-point parts of a value as tensors, its strings, and the other parts as bytes."""
    if isinstance(value, Tensor):
        yield from _tensor_leaves(value.data)
    elif isinstance(value, float):
        yield torch.tensor(value, device="cpu")
    elif isinstance(value, str | os.PathLike):
        # Data may be moved, or be mounted elsewhere on another machine.
        text = str(value)
        yield os.path.basename(text) if os.path.isabs(text) else text
    elif isinstance(value, int | bytes | range):
        yield repr(value).encode()
    elif isinstance(value, numpy.ndarray | numpy.generic) and value.dtype.kind in "fO":
        is_float = value.dtype.kind == "f"
        yield from _leaves(torch.from_numpy(numpy.array(value, "float32")) if is_float else value.tolist(), depth)
    elif hasattr(type(value), "tobytes"):
        yield value.tobytes()
    elif hasattr(type(value), "__array__"):
        yield from _leaves(numpy.asarray(value), depth)
    elif isinstance(value, list | tuple) and all(type(item) in (int, float) for item in value):
        is_exact = all(type(item) is int for item in value)
        yield repr(value).encode() if is_exact else torch.tensor(value, device="cpu")
    elif depth < _MAX_DEPTH:
        for item in _items(value):
            yield from _leaves(item, depth + 1)


def _tensor_leaves(tensor: Tensor) -> Iterator[Tensor | bytes]:
    if tensor.is_meta or tensor.is_nested:
        return
    if hasattr(tensor, "__tensor_flatten__"):
        # A quantized weight wraps several plain tensors.
        for name in tensor.__tensor_flatten__()[0]:
            yield from _tensor_leaves(getattr(tensor, name))
    elif tensor.layout != torch.strided:
        entries = (tensor if tensor.is_sparse else tensor.to_sparse()).coalesce()
        yield from _tensor_leaves(entries.indices())
        yield entries.values()
    elif tensor.is_floating_point() or tensor.is_complex():
        yield tensor
    elif not tensor.is_quantized:
        yield from (chunk.cpu().numpy().tobytes() for chunk in tensor.reshape(-1).split(16 * _CHUNK))


def _items(value: object) -> list[Any]:
    if isinstance(value, Mapping):
        return [value[key] for key in sorted(value, key=str)]
    if isinstance(value, list | tuple):
        return list(value)
    if is_dataclass(value):
        return [getattr(value, name, None) for name in value.__dataclass_fields__]
    # Private attributes may hold handles and addresses, which differ between processes.
    fields = {name: getattr(value, name, None) for name in getattr(type(value), "__slots__", ())}
    fields.update(getattr(value, "__dict__", {}))
    return [item for name, item in fields.items() if not name.startswith("_") or isinstance(item, Mapping)]
