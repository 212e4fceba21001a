"""Tensors in shared memory, and copy-on-write mappings of that memory."""

import ctypes
import math
import mmap
import os
import tempfile
import weakref
from collections.abc import Iterable, Sequence
from contextlib import suppress

import torch
from torch import Tensor

from muster._internals import pytorch
from muster._plan import launch_plan

_HOST_DEVICE_TYPE = "cpu"

_LIBC = ctypes.CDLL(None)
_MFD_CLOEXEC = 1
_M_TRIM_THRESHOLD = -1
_M_MMAP_MAX = -4
_MADV_REMOVE = 9
_MADV_HUGEPAGE = 14

# With the rank's default settings, malloc does not grow the heap for blocks of this size or more.
_MMAP_THRESHOLD_BYTES = 32 << 20
_MAX_RESERVED_BLOCK_BYTES = 256 << 20

_MOVED_BLOCK_SIZE = 1 << 22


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


def allocate_vector(length: int, device: torch.device) -> Tensor:
    """Return uninitialized float32 values for long-term use, which do not fill the space of :func:`reserve_heap`."""
    if is_on_device(device):
        return torch.empty(length, dtype=torch.float32, device=device)
    memory = mmap.mmap(-1, 4 * length, flags=mmap.MAP_PRIVATE)
    # The kernel may have no transparent huge pages.
    with suppress(OSError):
        memory.madvise(_MADV_HUGEPAGE)
    return torch.frombuffer(memory, dtype=torch.float32)


def allocate_pinnable(length: int) -> Tensor:
    """Return float32 values on the host for :func:`pin`. A fork would copy private pages at once if they are pinned."""
    return torch.frombuffer(mmap.mmap(-1, 4 * length, flags=mmap.MAP_SHARED), dtype=torch.float32)


def untouched_zeros(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    """Return zeros on the host, which take memory only where they are written."""
    memory = mmap.mmap(-1, math.prod(shape) * dtype.itemsize, flags=mmap.MAP_PRIVATE)
    return torch.frombuffer(memory, dtype=dtype).view(*shape)


def num_bytes(tensor: Tensor) -> int:
    """Return the size of a dense tensor's elements."""
    return tensor.numel() * tensor.element_size()


def num_values(shape: Sequence[int], dtype: torch.dtype) -> int:
    """Return the number of float32 values needed to store a tensor."""
    return math.ceil(math.prod(shape) * torch.empty(0, dtype=dtype).element_size() / 4)


def split(memory: Tensor, layout: Sequence[tuple[Sequence[int], torch.dtype]]) -> list[Tensor]:
    """Return consecutive tensors with the given shapes and dtypes, from the start of ``memory``.

    Each tensor has its own storage: ``torch.save`` and ``copy.deepcopy`` of a view would copy all of ``memory``.
    """
    data = memory.numpy().data
    offset = 0
    tensors = []
    for shape, dtype in layout:
        count = math.prod(shape)
        flat = torch.frombuffer(data, dtype=dtype, count=count, offset=offset) if count else torch.empty(0, dtype=dtype)
        tensors.append(flat.view(shape))
        offset += 4 * num_values(shape, dtype)
    return tensors


def as_bytes(tensor: Tensor) -> Tensor:
    """Return the bytes of a dense tensor. They are a view if the tensor is contiguous."""
    vector = tensor.resolve_conj().reshape(-1)
    # A single element counts as contiguous with any stride.
    if vector.stride(0) != 1:
        vector = vector.clone(memory_format=torch.contiguous_format)
    return vector.view(torch.uint8)


def as_integers(tensor: Tensor) -> Tensor:
    """Return the bytes of a dense tensor as the widest integers that fit, which are the fastest to compare and add."""
    data = tensor.detach().resolve_conj().resolve_neg().contiguous().view(-1).view(torch.uint8)
    for dtype, size in ((torch.int64, 8), (torch.int32, 4), (torch.int16, 2)):
        if len(data) and len(data) % size == 0 and data.storage_offset() % size == 0:
            return data.view(dtype)
    return data


def like(parameter: Tensor, flat: Tensor) -> Tensor:
    """Return a view of ``flat`` with the shape and the strides of ``parameter``, which fused optimizers require."""
    order = sorted(range(parameter.dim()), key=lambda dim: -parameter.stride()[dim])
    if parameter.is_contiguous() or not parameter.detach().permute(order).is_contiguous():
        return flat.view(parameter.shape)
    return flat.as_strided(parameter.shape, parameter.stride())


def pin(memory: Tensor, device: torch.device, owner: object) -> None:
    """Page-lock the shared memory while ``owner`` lives, if possible, so that a GPU copies to and from it directly."""
    runtime = getattr(torch, device.type).cudart()
    pid = os.getpid()

    def unpin() -> None:
        # This keeps `memory` mapped until then. A later mapping at its address would get the old pages from CUDA.
        if os.getpid() == pid:
            runtime.cudaHostUnregister(memory.data_ptr())

    if not int(runtime.cudaHostRegister(memory.data_ptr(), memory.numel() * memory.element_size(), 0)):
        weakref.finalize(owner, unpin).atexit = False
        return
    # CUDA reports the failure once more, after the next kernel launch.
    with suppress(RuntimeError):
        torch.ones(1, device=device)


def move_values(target: Tensor, source: Tensor) -> None:
    """Copy a tensor that the caller has just detached, and is about to drop.

    If nothing else refers to its memory, a large one is freed on the way, so that it never exists twice.
    """
    is_plain = (source.dtype, source.shape, source.device) == (target.dtype, target.shape, target.device)
    is_large = source.numel() > _MOVED_BLOCK_SIZE and source.is_contiguous()
    if not (is_plain and is_large and pytorch.is_only_owner(source)) or source.is_pinned():
        target.copy_(source)
        return
    blocks = (tensor.view(-1).split(_MOVED_BLOCK_SIZE) for tensor in (target, source))
    for target_block, source_block in zip(*blocks, strict=True):
        target_block.copy_(source_block)
        _advise_pages(source_block, mmap.MADV_DONTNEED)


def release_pages(view: Tensor) -> None:
    """Free the pages that lie entirely within a contiguous view of the shared memory. They then read as zeros."""
    _advise_pages(view, _MADV_REMOVE)


def _advise_pages(view: Tensor, advice: int) -> None:
    start = view.data_ptr()
    end = start + view.numel() * view.element_size()
    # Round both ends inwards, to page boundaries.
    start += -start % mmap.PAGESIZE
    end -= end % mmap.PAGESIZE
    if start < end:
        _LIBC.madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), advice)


def release_freed_memory() -> None:
    """Return freed heap pages to the system. Otherwise, glibc keeps the free pages between live allocations."""
    if trim := getattr(_LIBC, "malloc_trim", None):
        trim(0)


def reserve_heap(parameters: Iterable[Tensor]) -> None:
    """Grow the heap, so that malloc reuses the memory of large gradients instead of faulting it in for each shard.

    glibc maps a large block separately only if it does not fit in the heap. Raising its threshold instead would let
    activations of varying sizes fragment the heap without limit. The reserve takes memory only once it is used.
    """
    sizes = [tensor.numel() * tensor.element_size() for tensor in parameters if not is_on_device(tensor.device)]
    largest = max((size for size in sizes if size <= _MAX_RESERVED_BLOCK_BYTES), default=0)
    mallopt = getattr(_LIBC, "mallopt", None)
    if largest < _MMAP_THRESHOLD_BYTES or not (mallopt and _has_default_malloc()):
        return
    # A tied embedding can have two gradients at a time, and the activations take the rest. The heap may grow further
    # before malloc trims it, which would release the reserve too.
    if mallopt(_M_TRIM_THRESHOLD, 7 * largest):
        malloc = ctypes.CFUNCTYPE(ctypes.c_void_p, ctypes.c_size_t)(("malloc", _LIBC))
        block_bytes = 16 << 20
        blocks = [malloc(block_bytes) for _ in range(4 * largest // block_bytes)]
        for block in blocks:
            _LIBC.free(ctypes.c_void_p(block))


def reuse_freed_memory() -> None:
    """Make malloc reuse large blocks instead of faulting in new ones, unless it has been configured.

    This suits a process that frees each batch before it reads the next, so that its heap does not fragment.
    """
    mallopt = getattr(_LIBC, "mallopt", None)
    if mallopt and "GLIBC_TUNABLES" not in os.environ and not _has_malloc_variables():
        mallopt(_M_MMAP_MAX, 0)
        mallopt(_M_TRIM_THRESHOLD, 1 << 30)


def _has_malloc_variables() -> bool:
    return any(name.startswith("MALLOC_") and not name.startswith("MALLOC_ARENA_") for name in os.environ)


def _has_default_malloc() -> bool:
    """Return whether the rank's allocator settings are in effect. A wrapper script may have replaced them."""
    defaults = launch_plan().allocator_defaults
    return defaults is not None and defaults == os.environ.get("GLIBC_TUNABLES") and not _has_malloc_variables()
