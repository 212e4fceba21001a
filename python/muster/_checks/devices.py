"""Checks that a model is on its rank's GPU. Warns about avoidable copies to the host, and about recompiled code."""

import os
import re
from collections.abc import Iterable

import torch

from muster._checks.warnings import Warnings
from muster._internals import pytorch
from muster._plan import launch_plan
from muster._warnings import warn

_LARGE_BYTES = 1 << 20
# A failed guard on a static or a symbolic shape. The program's source may follow it, as a comment or on further lines.
_SHAPE_GUARD = re.compile(r"[^#\n]*(size mismatch|rank mismatch|\.size\(\)\[)")


def require_assigned_gpus(devices: Iterable[torch.device]) -> None:
    """Raise an error if one of ``devices`` is a GPU that Muster has not assigned to this rank."""
    assigned = launch_plan().rank_gpus
    # CUDA may report the UUID of a MIG instance's parent.
    if assigned is None or "MIG-" in assigned:
        return
    for device in {device for device in devices if device.type == "cuda"}:
        # Older versions of PyTorch do not report it.
        uuid = getattr(torch.cuda.get_device_properties(device), "uuid", None)
        if uuid is None or f"GPU-{uuid}" in assigned.split(","):
            continue
        # A UUID that the driver does not list proves nothing.
        if f"GPU-{uuid}" in pytorch.gpu_uuids_of_machine():
            raise RuntimeError(
                f"the model is on {device} (GPU-{uuid}), but this rank's GPU is {assigned or 'none'}; leave"
                " CUDA_VISIBLE_DEVICES unchanged and use the device that the rank sees, or pass --device unmanaged"
            )


def warn_if_unassigned(device: torch.device) -> None:
    """Warn if a job with several ranks uses the host copy on a GPU that Muster does not know of."""
    # Rank 0 cannot tell whether there are other ranks, so those print the warning.
    if device.type == "cuda" and not launch_plan().has_gpu and not launch_plan().is_first:
        warn(
            "the model is on a GPU that Muster has not assigned, so every step copies its state to the host"
            " and NCCL is not used; if each rank can have its own GPU, pass --device cuda or --state-location device",
            kind="speed",
        )


def warn_about_large_objects(device_bytes: int, warnings: Warnings) -> None:
    """Warn if the Python objects of the state hold large tensors on a device."""
    if device_bytes >= _LARGE_BYTES:
        warnings.warn(
            "large objects",
            f"run.state and the objects with a state_dict hold {device_bytes >> 20} MiB on the GPU, which every step"
            " copies to the host; keep large tensors in an nn.Module, and pass that to muster.Run",
            kind="speed",
        )


def recompilation_warning() -> str | None:
    """Return a warning if results should be reproducible, but ``torch.compile`` has recompiled for another shape."""
    if not torch.are_deterministic_algorithms_enabled():
        return None
    for code, reasons in list(pytorch.recompilation_reasons().items()):
        if any(_SHAPE_GUARD.match(str(reason)) for reason in reasons):
            return (
                f"torch.compile recompiled {code.co_name} ({os.path.basename(code.co_filename)}:{code.co_firstlineno})"
                " because an input's shape changed. Its GPU kernels can depend on the shapes that a process saw first,"
                " so results may not be bitwise identical after a restart or on another number of ranks; pad the"
                " inputs to one shape, or compile a few shapes with dynamic=False and ignore this warning"
            )
    return None
