"""Serialization of the user's values, with errors that name them."""

import operator
from typing import Any

from muster._serialize import dumps_loadable, loads, require_serializable

_BLOCK_LENGTH = 64


def pack(name: str, value: Any) -> bytes:
    """Serialize a value, and make sure that it can be loaded again."""
    try:
        return dumps_loadable(value)
    except Exception:
        require_serializable(name, value)
        raise


class ListPacker:
    """Serializes a list that grows during an epoch, without serializing its older items again in every step."""

    def __init__(self) -> None:
        self._blocks: dict[int, tuple[list[Any], bytes]] = {}

    def pack(self, name: str, items: list[Any]) -> list[bytes]:
        """Return the serialized blocks of a list."""
        known, self._blocks, packed = self._blocks, {}, []
        for start in range(0, len(items), _BLOCK_LENGTH):
            block = items[start : start + _BLOCK_LENGTH]
            old, data = known.get(start, ([], b""))
            if len(old) != len(block) or not all(map(operator.is_, old, block)):
                data = pack(name, block)
            if len(block) == _BLOCK_LENGTH:
                self._blocks[start] = block, data
            packed.append(data)
        return packed


def unpack_list(blocks: list[bytes]) -> list[Any]:
    """Deserialize the blocks returned by :meth:`ListPacker.pack`."""
    return [item for block in blocks for item in loads(block)]
