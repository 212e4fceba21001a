"""Copies and digests of samples, whatever their types."""

import copy
import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor

from muster._serialize import dumps

_SCALARS = (int, float, str)
# The maximum depth to which the attributes of unknown types are hashed. The limit also breaks reference cycles.
_MAX_DEPTH = 3


def copy_of(value: Any) -> Any:
    """Return a deep copy of samples. ``copy.deepcopy`` would copy the whole storage of a tensor view."""
    if isinstance(value, Tensor):
        return value.clone()
    if type(value) is dict:
        return {key: copy_of(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(item if type(item) in _SCALARS else copy_of(item) for item in value)
    return copy.deepcopy(value)


def digest_of(value: object) -> bytes:
    """Return the SHA-256 digest of the contents of samples."""
    digest = hashlib.sha256()
    for part in _contents(value):
        digest.update(part)
    return digest.digest()


def _contents(value: Any, depth: int = 0) -> Iterator[bytes]:
    if isinstance(value, Tensor):
        yield dumps(value.to_dense() if value.is_sparse else value)
    elif isinstance(value, Mapping):
        yield from _contents(list(value.items()), depth)
    elif isinstance(value, list | tuple) and not all(type(item) in _SCALARS for item in value):
        yield b"[%d" % len(value)
        for item in value:
            yield from _contents(item, depth)
    elif isinstance(value, list | tuple | int | float | str | bytes):
        yield repr(value).encode()
    elif hasattr(value, "tobytes"):
        # A NumPy array or an image. An array of objects holds their addresses.
        if getattr(value, "dtype", None) == "object":
            yield from _contents(value.tolist(), depth)
        else:
            yield value.tobytes()
    elif hasattr(value, "__dataclass_fields__"):
        yield from _contents([getattr(value, name) for name in value.__dataclass_fields__], depth)
    else:
        yield type(value).__name__.encode()
        if depth < _MAX_DEPTH:
            # Private attributes may hold handles and addresses, which differ between processes.
            public = {name: item for name, item in getattr(value, "__dict__", {}).items() if not name.startswith("_")}
            yield from _contents(public, depth + 1)
