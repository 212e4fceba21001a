"""Builds and loads the stand-in's libraries."""

import ctypes
import os
from functools import cache

_ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
_COMPILER_OPTIONS = ("-shared", "-fPIC", "-pthread", "-O1", "-Wall", "-Wextra", "-Werror", "-Wno-unused-parameter")
_CUDA_SOURCES = ("machine", "logs", "devices", "memory", "streams", "races", "launches")
_NCCL_SOURCES = ("communicator", "buffers", "nccl_records", "nccl", "nccl_calls", "reductions")
_SOURCES = {
    "libcuda.so.1": (*_CUDA_SOURCES, *_NCCL_SOURCES),
    "libnvidia-ml.so.1": ("machine", "nvml"),
}
# The fields of `Counters` in standin.h.
_COUNTERS = (
    "launches",
    "waits",
    "event_waits",
    "bytes_to_host",
    "bytes_to_device",
    "pageable_bytes",
    "pinned_bytes",
    "contexts",
    "nccl_bytes",
    "nccl_calls",
    "nccl_transfers",
    "nccl_empty_transfers",
    "nccl_peers",
    "nccl_buffer_bytes",
)


class _Counters(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_long) for name in _COUNTERS)


class Faults(ctypes.Structure):
    """The faults of NCCL in this process, which ``communicator.h`` describes."""

    _fields_ = tuple((name, ctypes.c_int) for name in ("is_link_broken", "do_calls_block", "do_aborts_block"))


def variables(folder: str | os.PathLike[str]) -> dict[str, str]:
    """Return the environment variables of a new machine with GPUs. ``folder`` is an empty directory for its files."""
    # Every Python process of the machine imports this module, but few call this function.
    import secrets
    import subprocess

    for name, sources in _SOURCES.items():
        paths = [os.path.join(_ROOT, "src", f"{source}.c") for source in sources]
        # Without symbolic binding, a function could call the stub of the same name beside PyTorch.
        linker_options = f"-Wl,-soname,{name},-Bsymbolic-functions"
        subprocess.run(["cc", *_COMPILER_OPTIONS, linker_options, "-o", os.path.join(folder, name), *paths], check=True)
    return {
        "STANDIN_FOLDER": os.fspath(folder),
        "STANDIN_LOGS": os.environ.get("STANDIN_LOGS", os.fspath(folder)),
        # Muster locks the GPUs that it assigns, by their UUIDs.
        "STANDIN_MACHINE": str(secrets.randbits(31)),
        "LD_LIBRARY_PATH": os.fspath(folder),
        "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), _ROOT, os.path.join(_ROOT, "hook")])),
        # PyTorch would compile some operators with Triton.
        "TORCH_DISABLE_NATIVE_JIT": "1",
    }


@cache
def load() -> ctypes.CDLL:
    """Load the libraries. PyTorch uses their functions only if it is imported afterwards."""
    folder = os.environ["STANDIN_FOLDER"]
    ctypes.CDLL(os.path.join(folder, "libnvidia-ml.so.1"))
    library = ctypes.CDLL(os.path.join(folder, "libcuda.so.1"), ctypes.RTLD_GLOBAL)
    library.standin_wait_for_stream.argtypes = [ctypes.c_void_p]
    return library


def counters() -> dict[str, int]:
    """Return this process's totals, which ``standin.h`` describes. ``launches`` omits operations with values."""
    values = _Counters.in_dll(load(), "standin_counters")
    return {name: getattr(values, name) for name in _COUNTERS}


def faults() -> Faults:
    """Return the faults of this process. Assigning to one injects it."""
    return Faults.in_dll(load(), "standin_faults")


def current_gpu() -> int:
    """Return the machine's index of the current device."""
    return int(load().standin_current_gpu())
