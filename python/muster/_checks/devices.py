"""Warnings about avoidable copies from a GPU to the host."""

import logging
import os

import torch

from muster._checks.warnings import Warnings
from muster._host.launcher import starts_as_first_rank

_LARGE_BYTES = 1 << 20


def warn_if_unassigned(device: torch.device) -> None:
    """Warn if a job with several ranks uses the host copy on a GPU that Muster does not know of."""
    # Rank 0 cannot tell whether there are other ranks, so those print the warning.
    if device.type == "cuda" and "MUSTER_RANK_CUDA" not in os.environ and not starts_as_first_rank():
        logging.getLogger("muster").warning(
            "warning: the model is on a GPU that Muster has not assigned, so every step copies its state to the host"
            " and NCCL is not used; if each rank can have its own GPU, pass --device cuda or --state-location device"
        )


def warn_about_large_objects(device_bytes: int, warnings: Warnings) -> None:
    """Warn if the Python objects of the state hold large tensors on a device."""
    if device_bytes >= _LARGE_BYTES:
        warnings.warn(
            "large objects",
            f"run.state and the objects with a state_dict hold {device_bytes >> 20} MiB on the GPU, which every step"
            " copies to the host; keep large tensors in an nn.Module, and pass that to muster.Run",
        )
