"""Adapts PyTorch, and the libraries that bring their own kernels, when they are imported."""

import os
import runpy
import sys
from functools import cache
from importlib import import_module
from types import ModuleType

from . import library

_REPOSITORY = os.path.realpath(os.path.join(__file__, "../../../../.."))
_IMPORT_HOOKS = os.path.join(_REPOSITORY, "python/boot/_muster_startup/imports.py")

when_imported = runpy.run_path(_IMPORT_HOOKS)["when_imported"]


def start_machine() -> None:
    """Give this process, and all that it starts, the GPUs of a new machine. Call this before importing PyTorch."""
    import atexit
    import shutil
    import tempfile

    folder = tempfile.mkdtemp(prefix="gpu-standin-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    os.environ.update(library.variables(folder))
    install()


@cache
def install() -> None:
    """Give this process the GPUs that ``variables`` has described."""
    if "torch" in sys.modules:
        raise RuntimeError("install the GPU stand-in before PyTorch is imported")
    library.load()
    if folder := os.environ.get("STANDIN_COVERAGE"):
        import_module(".coverage", __package__).record(folder)
    when_imported("torch", _patch_torch)
    when_imported("bitsandbytes", lambda _: _kernels().replace_kernels("bitsandbytes"))
    when_imported("axolotl.kernels.swiglu", lambda module: _axolotl().replace_swiglu(module))
    when_imported("axolotl.kernels.quantize", lambda module: _axolotl().replace_dequantization(module))


def _kernels() -> ModuleType:
    return import_module(".kernels", __package__)


def _axolotl() -> ModuleType:
    return import_module(".axolotl", __package__)


def _patch_torch(torch: ModuleType) -> None:
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_cudnn_sdp(False)
    if "STANDIN_MAX_COMPUTED_BYTES" not in os.environ:
        # The fused attention kernels have no counterparts on the CPU.
        torch.backends.cuda.enable_flash_sdp(False)
        torch.backends.cuda.enable_mem_efficient_sdp(False)
    # These have one kernel for all devices, which launches CUDA kernels without the dispatcher.
    _kernels().replace_kernels("aten", extra=["copy_", "convolution", "convolution_backward"])
