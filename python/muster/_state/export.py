"""A writer for .safetensors files, which hold a header length, a JSON header, and the data of all tensors.

See https://github.com/huggingface/safetensors#format for the format.
"""

import json
import os
import struct
from collections.abc import Hashable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from muster._state.buffers import fits_float32
from muster._tensors.memory import num_bytes
from muster._tensors.subclasses import flatten, is_wrapper

# Safetensors names of PyTorch dtypes. The keys are strings, because older PyTorch versions do not
# have all of these dtypes.
_TYPES = {
    "float64": "F64",
    "float32": "F32",
    "float16": "F16",
    "bfloat16": "BF16",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "complex64": "C64",
    "int64": "I64",
    "int32": "I32",
    "int16": "I16",
    "int8": "I8",
    "uint64": "U64",
    "uint32": "U32",
    "uint16": "U16",
    "uint8": "U8",
    "bool": "BOOL",
}


def describe_weights(stored: Sequence[tuple[str, Tensor]], state_dict: Mapping[str, Any]) -> dict[str, Any]:
    """Return the metadata that ``muster export`` needs to rebuild ``state_dict`` from the ``stored`` tensors."""
    exact = {name: tensor for name, tensor in stored if fits_float32(tensor)}
    names = {_identity_key(tensor): name for name, tensor in exact.items()}
    aliases = {
        key: names[_identity_key(value)]
        for key, value in state_dict.items()
        if key not in exact and _identity_key(value) in names
    }
    dtypes = {name: _TYPES.get(str(tensor.dtype).removeprefix("torch."), "F32") for name, tensor in exact.items()}
    return {
        "dtypes": {name: dtype for name, dtype in dtypes.items() if dtype != "F32"},
        "aliases": aliases,
        "omit": [name for name, _ in stored if name not in exact or name not in state_dict],
        "missing": [key for key in state_dict if key not in exact and key not in aliases],
    }


def _identity_key(value: Any) -> Hashable:
    """Return a key that is equal for tied tensors."""
    is_dense = isinstance(value, Tensor) and value.layout == torch.strided and not is_wrapper(value)
    return (value.data_ptr(), value.shape, value.stride()) if is_dense else id(value)


def safetensors_dtype(name: str, value: Any) -> str:
    """Return the name of a tensor's dtype in a file, or raise an error if no file can hold the value."""
    kind = str(value.dtype).removeprefix("torch.") if isinstance(value, Tensor) else type(value).__name__
    if kind not in _TYPES or value.layout != torch.strided:
        layout_note = f" with layout {value.layout}" if isinstance(value, Tensor) else ""
        raise TypeError(
            f"{name} is {kind}{layout_note}, but .safetensors files can only hold dense numeric tensors;"
            " save this model with torch.save(model.state_dict(), path)"
        )
    return _TYPES[kind]


def torch_dtype(stored: str) -> torch.dtype:
    """Return the dtype that has this name in a file."""
    return getattr(torch, {name: kind for kind, name in _TYPES.items()}[stored])


def encode_header(tensors: Mapping[str, Any], metadata: Mapping[str, str]) -> tuple[bytes, list[str]]:
    """Return the bytes that precede the data, and the names in the order in which their data must follow."""
    header: dict[str, Any] = {"__metadata__": {"format": "pt", **metadata}}
    types = {name: safetensors_dtype(name, tensor) for name, tensor in tensors.items()}
    # Write the widest dtypes first, so that every tensor is aligned to its element size.
    names = sorted(tensors, key=lambda name: -tensors[name].element_size())
    end = 0
    for name in names:
        start = end
        end += num_bytes(tensors[name])
        header[name] = {"dtype": types[name], "shape": list(tensors[name].shape), "data_offsets": [start, end]}
    encoded = json.dumps(header, separators=(",", ":")).encode()
    encoded += b" " * (-len(encoded) % 8)
    return struct.pack("<Q", len(encoded)) + encoded, names


def write(path: str | os.PathLike[str], tensors: Mapping[str, Any]) -> None:
    """Write the tensors atomically: a concurrent reader sees the previous file until the new one is complete.

    Tied tensors are written once per name, so that ``load_state_dict`` accepts the file with ``strict=True``.
    A quantized tensor subclass is written as its inner tensors.
    """
    tensors = dict(flatten(tensors))
    header, names = encode_header(tensors, {})
    write_pieces(path, header, (tensors[name] for name in names))


def write_pieces(path: str | os.PathLike[str], header: bytes, pieces: Iterable[Tensor]) -> None:
    """Atomically write a header, followed by the values of each piece."""
    path = Path(path)
    # Jobs in different containers or on different machines may have the same process id.
    temporary = path.with_name(f"{path.name}.{os.urandom(6).hex()}.part")
    try:
        with temporary.open("wb") as file:
            file.write(header)
            for piece in pieces:
                values = piece.detach().cpu().resolve_conj().resolve_neg().contiguous()
                file.write(values.reshape(-1).view(torch.uint8).numpy().data)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
