"""Serialization of the user's values, with errors that name them."""

from typing import Any

import torch

from muster._serialize import dumps_loadable, loads, require_serializable
from muster._tensors.placement import place, placement_of


def pack(name: str, value: object) -> bytes:
    """Serialize a value, and make sure that it can be loaded again."""
    try:
        return dumps_loadable(value)
    except Exception:
        require_serializable(name, value)
        raise


def pack_placed(name: str, value: object) -> tuple[bytes, list[bool]]:
    """Serialize a value, and record which of its tensors are on a device."""
    return pack(name, value), placement_of(value)


def unpack_placed(packed: tuple[bytes, list[bool]], device: torch.device) -> Any:
    """Undo :func:`pack_placed`, given the module's device."""
    data, placement = packed
    return place(loads(data), placement, device)
