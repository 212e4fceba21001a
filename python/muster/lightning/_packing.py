"""Serialization of the user's values, with errors that name them."""

from typing import Any

from muster._serialize import dumps_loadable, require_serializable


def pack(name: str, value: Any) -> bytes:
    """Serialize a value, and make sure that it can be loaded again."""
    try:
        return dumps_loadable(value)
    except Exception:
        require_serializable(name, value)
        raise
