"""A 64-bit hash of tensors that does not depend on how they are sharded.

It is the wrapping sum, over all elements, of a mix of the tensor's name, the element's index in the whole tensor, and
its bits. It detects accidental differences, and is not cryptographic.
"""

import hashlib
import math
from collections.abc import Sequence

import torch
from torch import Tensor

from muster._state.protection import tensor_fingerprints
from muster._tensors.dtensor import local

MODULUS = 1 << 64
# The constants of SplitMix64.
_INCREMENT = 0x9E3779B97F4A7C15
_ROUNDS = ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, None))
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
# Elements per chunk: few enough for a CPU's cache, and enough to amortize an accelerator's kernel launches.
_CPU_CHUNK = 1 << 15
_DEVICE_CHUNK = 1 << 21


def hash_term(name: str, values: Tensor, shape: Sequence[int], offsets: Sequence[int]) -> int:
    """Return the term of ``values``, which lie at ``offsets`` in a tensor of ``shape``. This runs on their device."""
    if values.numel() == 0:
        return 0
    seed = hashlib.sha256(f"{name} {values.dtype} {list(shape)}".encode()).digest()
    strides = [math.prod(shape[dim + 1 :]) * _INCREMENT for dim in range(len(shape))]
    first = int.from_bytes(seed[:8], "little") + sum(at * stride for at, stride in zip(offsets, strides, strict=True))
    bits = torch.atleast_1d(values).resolve_conj().resolve_neg().view(_INTEGERS[values.element_size()])
    return _sum_of_mixes(bits, first, strides or [0]) % MODULUS


def checksums(tensors: Sequence[Tensor]) -> list[int]:
    """Return a checksum of this member's part of each tensor. It is faster than the hash, but depends on the parts."""
    parts = [local(tensor) for tensor in tensors]
    return [value for _, value in tensor_fingerprints([part if part.numel() else torch.zeros(1) for part in parts])]


def _sum_of_mixes(bits: Tensor, first: int, strides: Sequence[int]) -> int:
    """Mix each element with its key, which is ``first`` plus the dot product of its index and ``strides``."""
    num_rows = (_CPU_CHUNK if bits.device.type == "cpu" else _DEVICE_CHUNK) // bits[0].numel()
    if num_rows == 0:
        return sum(_sum_of_mixes(row, first + index * strides[0], strides[1:]) for index, row in enumerate(bits))
    total = torch.zeros((), dtype=torch.int64, device=bits.device)
    keys = torch.zeros_like(total)
    for size, stride in zip(bits[:num_rows].shape, strides, strict=True):
        keys = keys.unsqueeze(-1) + torch.arange(size, device=bits.device) * _signed(stride)
    scratch = keys.new_empty((2, *keys.shape))
    for start in range(0, len(bits), num_rows):
        chunk = bits[start : start + num_rows]
        mixed, shifted = scratch[:, : len(chunk)]
        torch.add(keys[: len(chunk)], _signed(first + start * strides[0]), out=mixed)
        mixed ^= shifted.copy_(chunk)
        for shift, factor in _ROUNDS:
            # The mask turns PyTorch's arithmetic shift into a logical one.
            mixed ^= torch.bitwise_right_shift(mixed, shift, out=shifted).bitwise_and_((MODULUS - 1) >> shift)
            if factor is not None:
                mixed *= _signed(factor)
        total += mixed.sum()
    return int(total)


def _signed(value: int) -> int:
    return (value + MODULUS // 2) % MODULUS - MODULUS // 2
