"""Passes a batch from a reader process to its parent, over a Unix socket.

Large tensors and arrays travel in an anonymous file in memory, which the parent maps. The file is not in ``/dev/shm``,
which is small in containers, and the kernel frees it however its processes end.
"""

import io
import os
import pickle
import socket
import struct
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from muster._tensors.memory import create_file
from muster._types import Batch

_LENGTH = struct.Struct("<Q")

# Smaller tensors are copied, so that a program that keeps the labels of a batch does not keep its images.
_MIN_SHARED_BYTES = 1 << 18

# The alignment of PyTorch's allocator. A kernel's order of summation can depend on it.
_ALIGNMENT = 64

_PLAIN_PACKAGES = ("builtins", "collections", "numpy", "torch")


class Message(pickle.Pickler):
    """A serialized batch, which can be sent once."""

    def __init__(self, batch: Batch) -> None:
        output = io.BytesIO()
        super().__init__(output, protocol=4)
        # The bytes of each tensor or array, or their range in the file, and whether they may be pinned.
        self._buffers: list[tuple[bytes | slice, bool]] = []
        # The descriptor of the file, once a buffer needs it.
        self._files: list[int] = []
        self._file_bytes = 0
        try:
            self.dump(batch)
        except Exception:
            _close(self._files)
            raise
        self.clear_memo()
        self._body = pickle.dumps((output.getvalue(), self._buffers, self._file_bytes))

    def send(self, connection: socket.socket) -> None:
        """Send the batch to :func:`receive`."""
        socket.send_fds(connection, [_LENGTH.pack(len(self._body))], self._files)
        _close(self._files)
        connection.sendall(self._body)

    def reducer_override(self, obj: Any) -> Any:
        if type(obj) is Tensor and _is_plain(obj):
            offset = obj.storage_offset()
            strides = obj.stride()
            last = offset + sum((size - 1) * stride for size, stride in zip(obj.shape, strides, strict=True))
            data = obj.as_strided((last + 1,), (1,), 0).view(torch.uint8).numpy()
            return _rebuild_tensor, (self._add(data, may_pin=True), obj.dtype, tuple(obj.shape), strides, offset)
        is_large_array = type(obj) is np.ndarray and obj.nbytes >= _MIN_SHARED_BYTES
        if is_large_array and obj.flags.c_contiguous and obj.dtype.kind in "biufc" and obj.dtype.isnative:
            # PyTorch does not track asynchronous copies from an array, and would reuse its pinned memory too early.
            return _rebuild_array, (self._add(obj.reshape(-1).view(np.uint8), may_pin=False), obj.dtype, obj.shape)
        return NotImplemented

    def _add(self, data: Any, may_pin: bool) -> int:
        """Store an array of bytes, and return the index of its buffer."""
        if len(data) < _MIN_SHARED_BYTES:
            self._buffers.append((data.tobytes(), may_pin))
        else:
            self._files = self._files or [create_file(length=0)]
            start = end = self._file_bytes + -self._file_bytes % _ALIGNMENT
            while end < start + len(data):
                end += os.pwrite(self._files[0], data[end - start :], end)
            self._buffers.append((slice(start, end), may_pin))
            self._file_bytes = end
        return len(self._buffers) - 1


def receive(connection: socket.socket, pin_memory: bool) -> Callable[[], Any]:
    """Receive a batch on a background thread. Returns a function that gives it to the training thread.

    Raises ``EOFError`` or ``ConnectionError`` if the sender has exited.
    """
    header, files, _, _ = socket.recv_fds(connection, _LENGTH.size, maxfds=1)
    try:
        (length,) = _LENGTH.unpack(header + receive_exactly(connection, _LENGTH.size - len(header)))
        data, parts, file_bytes = pickle.loads(receive_exactly(connection, length))
        if file_bytes:
            if not files:
                raise OSError("cannot receive a batch: too many open files; raise the limit with `ulimit -n`")
            # Unlike `mmap.mmap`, this keeps no descriptor open for as long as the batch exists.
            mapped = torch.from_file(f"/proc/self/fd/{files[0]}", False, file_bytes, dtype=torch.uint8, device="cpu")
    finally:
        _close(files)
    buffers = []
    for part, may_pin in parts:
        is_pinned = pin_memory and may_pin
        if isinstance(part, bytes):
            buffers.append(_copy(np.frombuffer(part, np.uint8), is_pinned))
        else:
            shared = mapped.numpy()[part]
            buffers.append(_copy(shared, pin_memory=True) if is_pinned else torch.from_numpy(shared))
    try:
        batch = _Unpickler(data, buffers, only_plain=True).load()
    except _CustomClassError:
        # The class could draw random numbers, which would race with the step. Its tensors are ready nevertheless.
        return _Unpickler(data, buffers, only_plain=False).load
    return lambda: batch


def receive_exactly(connection: socket.socket, length: int) -> bytes:
    """Receive ``length`` bytes, or raise ``EOFError``."""
    received = b""
    while len(received) < length:
        if not (part := connection.recv(length - len(received), socket.MSG_WAITALL)):
            raise EOFError
        received += part
    return received


class _CustomClassError(Exception):
    """Unpickling a batch would run the program's own code."""


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes, buffers: list[Tensor], only_plain: bool) -> None:
        super().__init__(io.BytesIO(data))
        self._buffers = buffers
        self._only_plain = only_plain

    def find_class(self, module: str, name: str) -> Any:
        if module == __name__:
            # A reference to `self` would form a cycle through the memo, and delay freeing the batch.
            rebuild = super().find_class(module, name)
            buffers = self._buffers
            return lambda index, *layout: rebuild(buffers[index], *layout)
        if self._only_plain and module.partition(".")[0] not in _PLAIN_PACKAGES:
            raise _CustomClassError
        return super().find_class(module, name)


def _is_plain(tensor: Tensor) -> bool:
    """Return whether a tensor is fully described by its bytes, dtype, shape and strides."""
    if tensor.layout != torch.strided or tensor.device.type != "cpu" or tensor.is_quantized or tensor.is_nested:
        return False
    has_names = any(getattr(tensor, "names", ()))
    has_extras = tensor.requires_grad or tensor.is_conj() or tensor.is_neg() or has_names or vars(tensor)
    return tensor.numel() > 0 and not has_extras


def _copy(data: Any, pin_memory: bool) -> Tensor:
    buffer = torch.empty(len(data), dtype=torch.uint8, device="cpu", pin_memory=pin_memory)
    # PyTorch's copy would start another pool of threads.
    buffer.numpy()[:] = data
    return buffer


def _rebuild_tensor(buffer: Tensor, dtype: torch.dtype, *layout: Any) -> Tensor:
    return buffer.view(dtype).as_strided(*layout).detach()


def _rebuild_array(buffer: Tensor, dtype: Any, shape: tuple[int, ...]) -> Any:
    return buffer.numpy().view(dtype).reshape(shape)


def _close(files: list[int]) -> None:
    for file in files:
        os.close(file)
