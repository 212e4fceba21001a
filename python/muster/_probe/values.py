"""Describes values with short texts that are equal in all processes if the values are."""

import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass
from typing import Any

import numpy
import torch
from torch import Tensor

from muster._scan.generators import GENERATORS, generator_state
from muster._serialize import dumps
from muster._tensors.subclasses import largest_part

_MAX_TEXT_LENGTH = 60
_MAX_NAMED_ITEMS = 32
_MAX_DEPTH = 6


def describe(value: object) -> str | None:
    """Return a number or a short string as text, and a tensor or generator as a checksum. Other types give None."""
    if isinstance(value, numpy.generic):
        value = value.item()
    if isinstance(value, int | float | str | bytes | None):
        text = ascii(value)
        return text if len(text) <= _MAX_TEXT_LENGTH else _checksum(text.encode())
    if isinstance(value, Tensor):
        return _describe_tensor(value)
    if isinstance(value, numpy.ndarray):
        return None if value.dtype.hasobject else _checksum(value.tobytes())
    if isinstance(value, GENERATORS):
        return _checksum(dumps(generator_state(value)))
    return None


def describe_all(name: str, value: object) -> dict[str, str]:
    """Describe the values in nested containers by their paths. Many values are summarized by one checksum."""
    texts = {path: text for path, leaf in leaves(name, value) if (text := describe(leaf)) is not None}
    if len(texts) == 1 and name in texts:
        return texts
    summary = {name: _checksum(ascii(sorted(texts.items())).encode())}
    return {**texts, **summary} if len(texts) <= _MAX_NAMED_ITEMS else summary


def leaves(name: str, value: object, depth: int = _MAX_DEPTH) -> Iterator[tuple[str, Any]]:
    """Yield the values in nested containers, with their paths."""
    if is_dataclass(value):
        value = {field: getattr(value, field, None) for field in value.__dataclass_fields__}
    if depth and isinstance(value, Mapping | list | tuple | deque):
        items = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, item in items:
            yield from leaves(f"{name}[{describe(key)}]", item, depth - 1)
    else:
        yield name, value


def _describe_tensor(tensor: Tensor) -> str | None:
    try:
        dense = largest_part(tensor).detach().to_dense()
        if dense.numel() and not dense.data_ptr():
            # FSDP has freed the memory of this gathered parameter.
            return None
        values = dense.cpu().reshape(-1)
        if len(values) <= 1:
            return repr(values.tolist()).strip("[]") or "empty"
        return _checksum(values.contiguous().view(torch.uint8).numpy())
    except (RuntimeError, TypeError, ValueError):
        # Meta, nested and uninitialized tensors have no plain data.
        return None


def _checksum(data: Any) -> str:
    return f"checksum {zlib.crc32(data):08x}"
