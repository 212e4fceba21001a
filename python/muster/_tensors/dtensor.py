"""Helpers for tensors that may be DTensors. They do not import that class, which older versions of PyTorch lack."""

from typing import TYPE_CHECKING, Any, TypeGuard

from torch import Tensor

from muster._internals import pytorch

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


def mesh_of(value: Any) -> Any:
    """Return the device mesh of a DTensor, or None for any other value."""
    return getattr(value, "device_mesh", None) if isinstance(value, Tensor) else None


def is_dtensor(value: object) -> TypeGuard["DTensor"]:
    return mesh_of(value) is not None


def local(tensor: Any) -> Tensor:
    """Return this process's part of a tensor, without a copy. FSDP may replace the part, so do not keep it."""
    return tensor if mesh_of(tensor) is None else pytorch.local_tensor(tensor).detach()


def whole(value: Any) -> Any:
    """Return a DTensor as a plain tensor, which may take a collective. Other values are returned unchanged."""
    return value if mesh_of(value) is None else value.detach().full_tensor()
