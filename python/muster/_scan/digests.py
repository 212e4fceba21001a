"""Checksums of whole values, which change with any element of a tensor and any item of a nested container."""

import pickle
import zlib
from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator, Sequence
from functools import cache
from itertools import chain
from types import FunctionType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from muster._scan.exclusions import MODULE_INTERNALS, Scope, local_keys
from muster._scan.generators import generator_state
from muster._scan.graph import Kind, fields, hidden_state, items, kind_of
from muster._tensors import traversal
from muster._tensors.checksum import VectorChecksum
from muster._tensors.dtensor import local
from muster._tensors.host_reads import HostReads
from muster._tensors.memory import as_bytes
from muster._tensors.subclasses import flatten

# The limits for one value. The tensors of a module have none, because each step computes with them anyway.
_MAX_ARRAY_BYTES = 2 << 30
_MAX_PLAIN_BYTES = 64 << 20
_MAX_OBJECTS = 100_000

# The length up to which a list is searched for containers that the run saves.
_MAX_ALIASES = 4096

# Up to this size, a CRC is faster than PyTorch's kernels.
_MAX_CRC_BYTES = 256 << 10
_NUMPY_DTYPES = frozenset({torch.bool, torch.uint8, torch.int32, torch.int64, torch.float16, torch.float32})


class IncomparableError(Exception):
    """A value is too large to be compared, or reading it has failed."""


def digest(value: object, scope: Scope, owners: Container[int] = (), opens_owner: bool = False) -> int:
    """Return the checksum of a value. Objects with an ``id`` in ``owners`` count by their identity.

    With ``opens_owner``, the value itself is an opaque owner, and counts by its hidden state.
    """
    try:
        if opens_owner:
            value = hidden_state(value)
        try:
            return _Digester(scope, owners, allows_cycles=False).digest(value)
        except (ValueError, RecursionError):
            return _Digester(scope, owners, allows_cycles=True).digest(value)
    except IncomparableError:
        raise
    except Exception as error:
        # Subclasses of tensors and arrays run their own code. The caller reports this.
        raise IncomparableError(f"{type(error).__name__}: {error}") from error


def tensor_digests(tensors: Iterable[Tensor]) -> list[int]:
    """Return the checksum of each tensor's bytes. This waits once for each device."""
    reads = HostReads()
    # The layers of a model have few different sizes.
    create_checksum = cache(VectorChecksum)
    checksums: list[list[float]] = []
    for tensor in tensors:
        numbers: list[float] = []
        checksums.append(numbers)
        for part in _dense_parts(tensor):
            data = as_bytes(part)
            if data.device.type == "cpu" and len(data) <= _MAX_CRC_BYTES:
                numbers.append(zlib.crc32(data.numpy()))
                continue
            if data.storage_offset() % 8:
                data = data.clone()
            length = len(data) // 4
            words = data[: 4 * length].view(torch.float32)
            reads.add(create_checksum(length, data.device)(words), numbers.extend)
            reads.add(data[4 * length :], numbers.extend)
    reads.flush()
    return [zlib.crc32(repr(numbers).encode()) for numbers in checksums]


def unsaved_tensors(module: nn.Module, scope: Scope) -> list[Tensor]:
    """Return the parameters and buffers of a module, except those that the run saves."""
    return [
        tensor
        for tensor in chain(traversal.parameters(module), traversal.buffers(module))
        if id(tensor) not in scope.objects
    ]


class _Checksum:
    """A file that keeps only the CRC of what is written to it."""

    def __init__(self) -> None:
        self.crc = 0
        self._num_bytes = 0

    def write(self, data: bytes) -> None:
        self._num_bytes += len(data)
        if self._num_bytes > _MAX_PLAIN_BYTES:
            raise IncomparableError(f"more than {_MAX_PLAIN_BYTES >> 20} MiB of numbers and strings")
        self.crc = zlib.crc32(data, self.crc)


class _Digester(pickle.Pickler):
    """Reads numbers, strings and built-in containers at the speed of ``pickle``, and describes all other values."""

    def __init__(self, scope: Scope, owners: Container[int], allows_cycles: bool) -> None:
        self._checksum = _Checksum()
        super().__init__(self._checksum, protocol=5)
        # Without the memo, equal values give equal bytes, whichever of their parts are shared.
        self.fast = not allows_cycles
        self._scope = scope
        self._owners = owners
        self._objects: list[object] = []
        self._numbers: dict[int, int] = {}
        self._tensors: list[Tensor] = []
        self._array_bytes = 0

    def digest(self, value: Any) -> int:
        # `pickle` would look into a parameter group, because that is a plain dict.
        if type(value) in (list, tuple) and len(value) <= _MAX_ALIASES:
            value = [id(item) if id(item) in self._scope.objects else item for item in value]
        self.dump(value)
        # This list grows during the loop. A long chain of objects would be too deep for recursion.
        for each in self._objects:
            self.dump(self._describe(each))
        if self._tensors:
            self.dump(tensor_digests(self._tensors))
        return self._checksum.crc

    def reducer_override(self, obj: object) -> Any:
        """Replace an object by its number, and queue it. ``pickle`` calls this for all but the built-in types."""
        if obj is int:
            return NotImplemented
        if kind_of(obj) is Kind.CONSTANT:
            return int, (repr(obj),)
        if id(obj) not in self._numbers:
            if len(self._objects) == _MAX_OBJECTS:
                raise IncomparableError(f"more than {_MAX_OBJECTS:,} objects")
            self._numbers[id(obj)] = len(self._objects)
            self._objects.append(obj)
        return int, (self._numbers[id(obj)],)

    def _describe(self, value: Any) -> object:
        kind = kind_of(value)
        if kind is Kind.SKIPPED or self._scope.excludes(value):
            return id(value)
        if kind is Kind.ARRAY:
            return self._describe_tensor(value) if isinstance(value, Tensor) else self._describe_array(value)
        if kind is Kind.GENERATOR:
            return generator_state(value)
        is_owner = id(value) in self._owners
        if kind is Kind.OPAQUE:
            return id(value) if is_owner else hidden_state(value)
        attributes = id(value) if is_owner else _watched_fields(value)
        if kind is Kind.CONTAINER:
            # `move_to_end` leaves the order of the underlying dict as it is.
            contents = OrderedDict.items(value) if isinstance(value, OrderedDict) else items(value)
            return list(contents), attributes
        if isinstance(value, nn.Module):
            self._tensors += unsaved_tensors(value, self._scope)
        if type(value) is FunctionType:
            return id(value.__code__), attributes
        # An extension's object has no attributes to tell it from another.
        return type(value).__qualname__, attributes or id(value)

    def _describe_tensor(self, tensor: Tensor) -> object:
        is_plain = type(tensor) is Tensor and tensor.layout is torch.strided and not tensor.is_nested
        if is_plain and tensor.is_cpu and tensor.dtype in _NUMPY_DTYPES and tensor.numel() <= _MAX_CRC_BYTES:
            # This is the fastest way for the many small tensors of a dataset.
            return self._describe_array(tensor.numpy(force=True))
        if nn.parameter.is_lazy(tensor):
            return None
        values = tensor
        if is_plain and (span := _span(tensor.shape, tensor.stride())) < tensor.numel():
            values = tensor.detach().as_strided([span], [1]) if tensor.numel() else tensor
        if values.layout is torch.strided:
            self._count(values.numel() * values.element_size())
        self._tensors.append(values)
        return str(tensor.dtype), tensor.is_nested or tuple(tensor.shape)

    def _describe_array(self, array: np.ndarray) -> object:
        # Unless it is copy-on-write, the contents of a mapped file outlast the process.
        if isinstance(array, np.memmap) and array.mode in ("r", "r+", "w+"):
            return str(array.filename), array.shape
        values = array
        if not array.flags.c_contiguous and all(step >= 0 and step % array.itemsize == 0 for step in array.strides):
            span = _span(array.shape, [step // array.itemsize for step in array.strides])
            if span < array.size:
                values = np.lib.stride_tricks.as_strided(array, [span], [array.itemsize])
        self._count(values.nbytes)
        if values.dtype.hasobject:
            return values.tolist()
        data = np.ascontiguousarray(values).reshape(-1).view(np.uint8)
        return array.dtype.str, array.shape, zlib.crc32(data)

    def _count(self, num_bytes: int) -> None:
        self._array_bytes += num_bytes
        if self._array_bytes > _MAX_ARRAY_BYTES:
            raise IncomparableError(f"more than {_MAX_ARRAY_BYTES >> 30} GiB of tensors and arrays")


def _span(shape: Sequence[int], strides: Sequence[int]) -> int:
    """Return the number of elements in the memory of a view. It is far below the size of a sliding window's view."""
    return 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))


def _watched_fields(value: object) -> dict[str, object]:
    attributes = fields(value)
    if not attributes:
        return {}
    ignored = local_keys(value)
    if isinstance(value, nn.Module):
        attributes = {**attributes, **dict(traversal.named_children(value))}
        ignored |= MODULE_INTERNALS
    return {key: item for key, item in attributes.items() if key not in ignored}


def _dense_parts(tensor: Tensor) -> Iterator[Tensor]:
    """Yield the plain tensors that hold this process's values of a sharded, quantized, nested or sparse tensor."""
    for _, part in flatten({"": local(tensor)}):
        if not isinstance(part, Tensor) or part.is_meta or nn.parameter.is_lazy(part) or not part.numel():
            continue
        values = part.data
        if values.is_nested:
            yield from values.unbind()
        elif values.is_quantized:
            yield values.int_repr()
        elif values.layout is torch.strided:
            yield values
        else:
            entries = (values if values.is_sparse else values.to_sparse()).coalesce()
            yield from _dense_parts(entries.indices())
            yield from _dense_parts(entries.values())
