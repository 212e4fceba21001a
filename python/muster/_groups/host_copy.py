"""Copies tensors into files in host memory. CPUs take the same path as GPUs, with streams that do nothing."""

import mmap
import os
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor

from muster._groups.file_format import as_bytes
from muster._host.files import accessible_path, is_same_file
from muster._tensors.memory import as_integers, is_on_device, pin

# The program's own reads from a GPU, such as `loss.item()`, wait for one piece at most.
_PIECE_BYTES = 16 << 20
# A stream's queue has a limited length, and a launch into a full one blocks inside the driver.
_MAX_QUEUED_PIECES = 64
# The Python objects in a file grow during training, and pinning a larger mapping takes seconds.
_RESERVE_FRACTION = 1 / 128


class MappedFile:
    """The first ``length`` bytes of a file, which are allocated and mapped."""

    def __init__(self, path: str, length: int) -> None:
        self._path = path
        with accessible_path(path) as accessible, open(accessible, "a+b") as file:
            self._status = os.fstat(file.fileno())
            # A lack of memory would otherwise be a crash on access.
            os.posix_fallocate(file.fileno(), 0, length)
            mapping = mmap.mmap(file.fileno(), length, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)
        # A loader's workers would keep the memory after the rank has released it.
        mapping.madvise(mmap.MADV_DONTFORK)
        self.bytes = torch.frombuffer(mapping, dtype=torch.uint8)
        self._is_pinned = False

    def pin_for(self, device: torch.device) -> None:
        """Let ``device`` copy to the file directly, if it is a GPU."""
        if is_on_device(device) and not self._is_pinned:
            pin(self.bytes, device, owner=self)
            self._is_pinned = True

    def exists(self) -> bool:
        """Return whether the path still leads to this file."""
        return is_same_file(self._path, self._status)


class MappedFiles:
    """The rank's files that this program has written. They stay mapped, because the rank offers them again."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._files: dict[str, MappedFile] = {}

    def open(self, path: str, length: int) -> Tensor:
        """Return the first ``length`` bytes of a file."""
        self.release_closed()
        if path in self._files and len(self._files[path].bytes) < length:
            del self._files[path]
        if path in self._files:
            # Pinning does not pay for a file that is written only once, as for a checkpoint of several groups.
            self._files[path].pin_for(self._device)
        else:
            reserve = mmap.PAGESIZE + int(length * _RESERVE_FRACTION)
            self._files[path] = MappedFile(path, length + reserve)
        return self._files[path].bytes[:length]

    def release_closed(self) -> None:
        """Unmap the files that the rank has closed, which frees their memory."""
        self._files = {path: file for path, file in self._files.items() if file.exists()}


def total_bytes(tensors: Sequence[Tensor]) -> int:
    """Return the length of a file that consists of ``tensors``."""
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors)


def write_file(path: str, tensors: Sequence[Tensor]) -> int:
    """Write ``tensors`` over the start of a file that is written only once, and return their length."""
    file = MappedFile(path, total_bytes(tensors))
    copy_now(tensors, file.bytes)
    return len(file.bytes)


def copy_now(tensors: Sequence[Tensor], target: Tensor) -> None:
    """Copy ``tensors`` to consecutive bytes of ``target``, and wait for that."""
    for device, sources in _by_device(tensors).items():
        for source in sources:
            _queue_copy(source, target)
        _record_event(device).synchronize()


class ConcurrentCopy:
    """A copy that another thread makes on a side stream, while the program continues to use the tensors.

    No version counter reveals every change, such as one through ``.data`` that is undone later. The copied values are
    therefore compared, by a checksum, with those at the time when this object was created.
    """

    def __init__(self, tensors: Sequence[Tensor], target: Tensor) -> None:
        self._target = target
        self._sources = _by_device(tensors)
        self._checksums: dict[torch.device, Tensor] = {}
        self._ready_events: dict[torch.device, Any] = {}
        for device, sources in self._sources.items():
            self._checksums[device] = torch.stack([_checksum(piece) for piece in _pieces(sources)])
            self._ready_events[device] = _record_event(device)

    def run(self) -> bool:
        """Make the copy, and return whether it has the original values."""
        return all(self._run_on(device) for device in self._sources)

    def _run_on(self, device: torch.device) -> bool:
        module = torch.get_device_module(device)
        # A new thread starts on the first GPU, where it would create a context.
        module.set_device(device)
        stream = _side_stream(device)
        stream.wait_event(self._ready_events[device])
        checksums = []
        with module.stream(stream):
            for number, piece in enumerate(_pieces(self._sources[device]), start=1):
                # The checksum and the copy must see the same values.
                staged = _Source(piece.words.clone(), piece.offset)
                checksums.append(_checksum(staged))
                _queue_copy(staged, self._target)
                if number % _MAX_QUEUED_PIECES == 0:
                    _record_event(device).synchronize()
            _record_event(device).synchronize()
            return torch.equal(torch.stack(checksums), self._checksums[device])


class _Source(NamedTuple):
    """Values as a vector of integers, and their offset in the file."""

    words: Tensor
    offset: int


def _by_device(tensors: Sequence[Tensor]) -> dict[torch.device, list[_Source]]:
    sources: dict[torch.device, list[_Source]] = {}
    offset = 0
    for tensor in tensors:
        if tensor.numel():
            data = as_bytes(tensor)
            sources.setdefault(tensor.device, []).append(_Source(as_integers(data), offset))
            offset += data.numel()
    return sources


def _pieces(sources: Sequence[_Source]) -> Iterator[_Source]:
    for words, offset in sources:
        length = _PIECE_BYTES // words.element_size()
        for start in range(0, words.numel(), length):
            yield _Source(words[start : start + length], offset + start * words.element_size())


def _checksum(source: _Source) -> Tensor:
    # A sum in a wider type would convert all values first.
    return source.words.sum(dtype=source.words.dtype)


def _queue_copy(source: _Source, target: Tensor) -> None:
    data = source.words.view(torch.uint8)
    target[source.offset : source.offset + data.numel()].copy_(data, non_blocking=True)


def _record_event(device: torch.device) -> Any:
    module = torch.get_device_module(device)
    event = module.Event()
    event.record(module.current_stream(device))
    return event


@cache
def _side_stream(device: torch.device) -> Any:
    """Return the same stream for every copy, because PyTorch caches memory per stream. ``device`` must be current."""
    return torch.get_device_module(device).Stream()
