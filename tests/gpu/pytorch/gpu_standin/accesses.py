"""Reports the memory that each kernel reads and writes to the race detector in ``races.c``."""

import ctypes
import math
import os
import sys
from collections.abc import Iterable
from types import FrameType

import torch
from torch import Tensor

from . import library

# A view with more separate spans than this counts as one span, with its gaps.
_MAX_SPANS = 64
_SKIPPED_FOLDERS = (os.path.dirname(__file__) + os.sep, os.path.dirname(torch.__file__) + os.sep)

# These functions never wait, so they keep the GIL. Releasing it would cost more than the call.
_detector = ctypes.PyDLL(library.load()._name)
_detector.standin_access.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_bool]


def set_label(kernel: str) -> None:
    """Name this thread's next accesses after a kernel, and after the innermost line outside PyTorch."""
    frame: FrameType | None = sys._getframe()
    while frame and frame.f_code.co_filename.startswith(_SKIPPED_FOLDERS):
        frame = frame.f_back
    place = "PyTorch"
    if frame:
        file = "/".join(frame.f_code.co_filename.split("/")[-2:])
        place = f"{file}:{frame.f_lineno}"
    _detector.standin_set_label(os.fsencode(f"{kernel} in {place}"))


def record(tensors: Iterable[Tensor], *, is_write: bool) -> None:
    """Record that the current stream accesses those of ``tensors`` that are on a GPU."""
    for tensor in tensors:
        if tensor.is_sparse:
            record([tensor._indices(), tensor._values()], is_write=is_write)
        elif tensor.is_cuda and tensor.numel():
            stream = torch._C._cuda_getCurrentRawStream(tensor.get_device())
            offsets, length = _spans(tensor)
            for offset in offsets:
                start = tensor.data_ptr() + offset * tensor.itemsize
                _detector.standin_access(stream, start, length * tensor.itemsize, is_write)


def _spans(tensor: Tensor) -> tuple[list[int], int]:
    """Return the offsets of a tensor's contiguous spans, and their common length, in elements."""
    if tensor.is_contiguous():
        return [0], tensor.numel()
    dimensions = sorted(zip(tensor.stride(), tensor.shape, strict=True))
    length = 1
    while dimensions and (dimensions[0][0] <= length or math.prod(size for _, size in dimensions) > _MAX_SPANS):
        stride, size = dimensions.pop(0)
        length += stride * (size - 1)
    offsets = [0]
    for stride, size in dimensions:
        offsets = [offset + stride * index for offset in offsets for index in range(size)]
    return offsets, length
