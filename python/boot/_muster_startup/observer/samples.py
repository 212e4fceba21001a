"""Describes each sample of a batch by a fingerprint that tolerates rounding."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields, is_dataclass
from typing import Any

import numpy
import torch
from torch import Tensor

_MAX_DEPTH = 6


@dataclass
class Sample:
    """The fingerprint of a sample. It matches the Rust type of this name."""

    # This covers the shapes, and the values that are not floating-point numbers.
    checksum: int = 0
    # A random projection of the floating-point numbers, and the sum of their squares.
    projection: float = 0.0
    squares: float = 0.0

    def add(self, values: Tensor) -> None:
        """Extend the fingerprint by a dense tensor on the CPU."""
        self.add_bytes(repr(tuple(values.shape)).encode())
        if not values.is_floating_point():
            self.add_bytes(values.numpy().tobytes())
            return
        numbers = values.double().reshape(-1).nan_to_num(nan=0.5, posinf=1.5, neginf=-1.5).clamp(-1e30, 1e30)
        generator = torch.Generator().manual_seed(self.checksum)
        factors = torch.empty_like(numbers).uniform_(-1, 1, generator=generator)
        self.projection += float(numbers @ factors)
        self.squares += float(numbers @ numbers)

    def add_bytes(self, data: bytes) -> None:
        """Extend the checksum."""
        self.checksum = zlib.crc32(data, self.checksum)


def describe_batch(batch: object) -> list[Sample]:
    """Return the samples of a batch. Their number is the most common length of its tensors."""
    tensors = [leaf for leaf in _leaves(batch) if isinstance(leaf, Tensor) and leaf.dim()]
    if not tensors:
        return [describe_sample(item) for item in _plain_samples(batch)]
    # Values beside tensors are left out. They are usually paths and IDs, which may differ while the data does not.
    ((num_samples, _),) = Counter(map(len, tensors)).most_common(1)
    shared = Sample()
    for tensor in tensors:
        if len(tensor) != num_samples:
            shared.add(tensor)
    samples = [Sample(**vars(shared)) for _ in range(num_samples)]
    for tensor in tensors:
        if len(tensor) == num_samples:
            for number, row in enumerate(tensor):
                samples[number].add(row)
    return samples


def describe_sample(value: object) -> Sample:
    """Return the fingerprint of all numbers, strings and arrays in a value."""
    sample = Sample()
    for leaf in _leaves(value):
        if isinstance(leaf, Tensor):
            sample.add(leaf)
        else:
            sample.add_bytes(ascii(leaf).encode())
    return sample


def _plain_samples(batch: object) -> list[object]:
    """Return the samples of a batch without tensors. Only in a list of records can they be told apart."""
    if isinstance(batch, list) and all(isinstance(item, Mapping) for item in batch):
        return batch
    return [batch]


def _leaves(value: Any, depth: int = _MAX_DEPTH) -> Iterator[object]:
    """Yield the numbers, strings and arrays in nested containers. An array becomes a dense tensor on the CPU."""
    if isinstance(value, numpy.ndarray) and value.dtype.kind in "biuf":
        value = torch.from_numpy(value.copy())
    if isinstance(value, Tensor) and value.is_nested:
        value = value.unbind()
    if isinstance(value, Tensor):
        dense = value.detach().to_dense().cpu()
        yield torch.view_as_real(dense.resolve_conj()) if dense.is_complex() else dense
    elif isinstance(value, (str, bytes, int, float)):
        yield value
    elif depth:
        for member in _members(value):
            yield from _leaves(member, depth - 1)


def _members(value: Any) -> list[object]:
    if isinstance(value, (list, tuple)):
        return list(value)
    if is_dataclass(value):
        return [getattr(value, field.name, None) for field in fields(value)]
    members = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
    # A collator may take its keys from a set.
    return [members[key] for key in sorted(members, key=str)]
