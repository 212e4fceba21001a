"""The binary format of the area that stores Python objects. It is the last tensor of the training state.

    version 3: as version 2, but the fields may have a position in the data, and sample counts may replace the order
    version 2: 0: u32, length: u32, 20 bytes that belong to the rank, two pickles (fields, metrics), free space,
               a JSON description of the state_dict, its length: u32, b"weights\\x01", the sample order
    version 1: length: u32, one pickle, free space, the sample order

The free space may begin with an ``appendix``, at the next multiple of 4 bytes.

Muster reads the JSON description to export weights without running the program. It reads the sample order to verify the
ledger, which is the job's audit record.
"""

import io
import json
import math
import struct
from typing import Any

import torch
from torch import Tensor

from muster._serialize import load, loads

_HEADER = struct.Struct("<II20x")
_ORDER_BYTES = 32

# The space reserved for the pickles is `_SPARE_BYTES`, plus about `_GROWTH_FACTOR` times their initial size.
_SPARE_BYTES = 1 << 18
_GROWTH_FACTOR = 4

# The names of the items in the pickle of version 1, which is a sequence. The earliest ones end after `has_state`.
_VERSION_1_ITEMS = ("groups", "optimizer_state", "others", "has_state", "order", "means", "evaluation")

# The metrics of the last step, and those of the last evaluation.
Metrics = tuple[dict[str, float], dict[str, float]]


class ObjectArea:
    """The area for Python objects. Its size is fixed when it is created."""

    def __init__(self, initial_size: int, weights: dict[str, Any], reserve_bytes: int, optimizer_bytes: int) -> None:
        """``optimizer_bytes`` is the size of the values that the optimizers add in the first step."""
        # Rounding keeps the size equal in processes whose values differ slightly.
        self._capacity = _SPARE_BYTES * (1 + round(_GROWTH_FACTOR * initial_size / _SPARE_BYTES))
        self._capacity += 4 * math.ceil(reserve_bytes / 4)
        # Stored checkpoints depend on the size, so it grows only for values that would not fit.
        if optimizer_bytes > self._capacity:
            self._capacity += _SPARE_BYTES * (1 + round(optimizer_bytes / _SPARE_BYTES))
        text = json.dumps(weights).encode()
        text += b" " * (-len(text) % 4)
        self._trailers = text + struct.pack("<I", len(text)) + b"weights\x01" + bytes(_ORDER_BYTES)
        self._used_bytes = 0
        self.num_values = (_HEADER.size + self._capacity + len(self._trailers)) // 4

    def attach(self, memory: Tensor) -> None:
        """Use ``memory``, which has ``num_values`` float32 values."""
        self._bytes = memory.view(torch.uint8).numpy().data

    def reset(self) -> None:
        """Discard the contents, except for the rank's part of the header. Version 1 has no such part."""
        version_1_length, _ = _HEADER.unpack_from(self._bytes)
        start = 0 if version_1_length else _HEADER.size
        self._bytes[start:] = self._trailers.rjust(len(self._bytes) - start, b"\0")
        struct.pack_into("<I", self._bytes, 4, 0)

    def free_bytes(self, pickles_length: int) -> int:
        """Return the space that is left for an appendix."""
        return self._capacity - _aligned(pickles_length)

    def after_pickles(self) -> memoryview:
        """Return the bytes from the position of the appendix."""
        _, length = _HEADER.unpack_from(self._bytes)
        return self._bytes[_HEADER.size + _aligned(length) :]

    def write(self, pickles: bytes, order: bytes, appendix: bytes) -> None:
        """Replace the pickles, the description of the sample order and the appendix."""
        contents = pickles.ljust(_aligned(len(pickles)), b"\0") + appendix
        if len(contents) > self._capacity:
            raise RuntimeError(
                "run.state, the metrics, the buffers that float32 would round, and the state of schedulers and streams"
                f" grew to {len(contents)} bytes, but only {self._capacity} are reserved; pass a larger reserve_bytes,"
                " or keep less"
            )
        # Zero the leftover bytes of a longer previous value, so that equal states are bytewise equal.
        padded = contents.ljust(self._used_bytes, b"\0")
        self._used_bytes = len(contents)
        self._bytes[_HEADER.size : _HEADER.size + len(padded)] = padded
        struct.pack_into("<I", self._bytes, 4, len(pickles))
        self._bytes[-_ORDER_BYTES:] = order.ljust(_ORDER_BYTES, b"\0")

    def read(self) -> tuple[dict[str, Any], Metrics]:
        """Return the fields and the metrics, from any version."""
        version_1_length, length = _HEADER.unpack_from(self._bytes)
        if version_1_length:
            return _read_version_1(bytes(self._bytes[4 : 4 + version_1_length]))
        stream = io.BytesIO(self._bytes[_HEADER.size : _HEADER.size + length])
        return load(stream), load(stream)


def _read_version_1(data: bytes) -> tuple[dict[str, Any], Metrics]:
    fields: dict[str, Any] = dict(order={}, buffers={}, toggled=[], values={}, deleted_keys=[], settings=None)
    fields.update(zip(_VERSION_1_ITEMS, loads(data), strict=False))
    metrics = fields.pop("means", {}), fields.pop("evaluation", {})
    return fields, metrics


def _aligned(length: int) -> int:
    return length + -length % 4
