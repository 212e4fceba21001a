"""Helpers for tensors that may be DTensors. They do not import that class, which older versions of PyTorch lack."""

from typing import Any

from torch import Tensor

from muster._internals import pytorch


def mesh_of(value: Any) -> Any:
    """Return the device mesh of a DTensor, or None for any other value."""
    return getattr(value, "device_mesh", None) if isinstance(value, Tensor) else None


def local(tensor: Any) -> Tensor:
    """Return this process's part of a tensor, without a copy. FSDP may replace the part, so do not keep it."""
    return tensor if mesh_of(tensor) is None else pytorch.local_tensor(tensor).detach()


def whole(value: Any) -> Any:
    """Return a DTensor as a plain tensor, which may take a collective. Other values are returned unchanged."""
    return value if mesh_of(value) is None else value.detach().full_tensor()
