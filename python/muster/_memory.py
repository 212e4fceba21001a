"""Tensors in shared memory, and copy-on-write mappings of that memory.

The memory belongs to the host: the Muster rank process that started this program, or an in-process substitute.
"""

import ctypes
import math
import mmap
import os
import tempfile
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

_HOST_DEVICE_TYPE = "cpu"

_LIBC = ctypes.CDLL(None)
_MFD_CLOEXEC = 1
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3

# The rank configures malloc to reuse blocks of up to this size, and sets the variable unless the user did so.
_REUSED_BYTES = 32 << 20
_MAX_REUSED_BYTES = 256 << 20
_MAY_TUNE_VARIABLE = "MUSTER_PROGRAM_TUNES_MALLOC"


def is_on_device(device: torch.device) -> bool:
    """Return whether tensors on ``device`` (a GPU) must be copied to and from the shared memory."""
    return device.type != _HOST_DEVICE_TYPE


def create_file(length: int) -> int:
    """Return the descriptor of a file in memory that holds ``length`` float32 zeros."""
    # Portable builds of Python lack `os.memfd_create`, and so does glibc before 2.27.
    memfd_create = getattr(_LIBC, "memfd_create", None)
    descriptor: int = memfd_create(b"muster", _MFD_CLOEXEC) if memfd_create else -1
    if descriptor < 0:
        descriptor, path = tempfile.mkstemp()
        os.unlink(path)
    os.ftruncate(descriptor, 4 * length)
    return descriptor


def map_file(descriptor: int, is_shared: bool) -> Tensor:
    """Map a file as float32 values. Without ``is_shared``, a write copies its page and leaves the file unchanged."""
    access = mmap.ACCESS_WRITE if is_shared else mmap.ACCESS_COPY
    return torch.frombuffer(mmap.mmap(descriptor, 0, access=access), dtype=torch.float32)


def num_values(shape: Sequence[int], dtype: torch.dtype) -> int:
    """Return the number of float32 values needed to store a tensor."""
    return -(-math.prod(shape) * torch.empty(0, dtype=dtype).element_size() // 4)


def split(memory: Tensor, layout: Sequence[tuple[Sequence[int], torch.dtype]]) -> list[Tensor]:
    """Return consecutive tensors with the given shapes and dtypes, from the start of ``memory``.

    Each tensor has its own storage: ``torch.save`` and ``copy.deepcopy`` of a view would copy all of ``memory``.
    """
    data, offset, tensors = memory.numpy().data, 0, []
    for shape, dtype in layout:
        count = math.prod(shape)
        flat = torch.frombuffer(data, dtype=dtype, count=count, offset=offset) if count else torch.empty(0, dtype=dtype)
        tensors.append(flat.view(shape))
        offset += -(-count * flat.element_size() // 4) * 4
    return tensors


def as_integers(tensor: Tensor) -> Tensor:
    """Return the bytes of a dense tensor as the widest integers that fit, which are the fastest to compare and add."""
    data = tensor.detach().contiguous().view(-1).view(torch.uint8)
    for dtype, size in ((torch.int64, 8), (torch.int32, 4), (torch.int16, 2)):
        if len(data) and not (len(data) % size or data.storage_offset() % size):
            return data.view(dtype)
    return data


def release_freed_memory() -> None:
    """Return freed heap pages to the system. Otherwise, glibc keeps the free pages between live allocations."""
    if trim := getattr(_LIBC, "malloc_trim", None):
        trim(0)


def reuse_gradient_blocks(parameters: Iterable[Tensor]) -> None:
    """Let malloc reuse blocks as large as the gradients of ``parameters``, instead of faulting them in for each shard.

    These blocks have the same sizes in every backward pass, which limits fragmentation. Before glibc 2.35, this has no
    effect.
    """
    sizes = [tensor.numel() * tensor.element_size() for tensor in parameters if not is_on_device(tensor.device)]
    # An aligned allocation requests slightly more than the tensor's size.
    limit = max((size for size in sizes if size <= _MAX_REUSED_BYTES), default=0) + mmap.PAGESIZE
    mallopt = getattr(_LIBC, "mallopt", None)
    if limit > _REUSED_BYTES and _MAY_TUNE_VARIABLE in os.environ and mallopt and mallopt(_M_MMAP_THRESHOLD, limit):
        mallopt(_M_TRIM_THRESHOLD, max(7 * limit, _MAX_REUSED_BYTES))
