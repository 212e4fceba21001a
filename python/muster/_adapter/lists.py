"""Serializes a list that grows during training, without serializing its older items again in every step."""

import operator
from collections.abc import Callable
from typing import Any

_BLOCK_LENGTH = 64


class ListPacker:
    """The serialized blocks of one list."""

    def __init__(self) -> None:
        self._blocks: dict[int, tuple[list[Any], bytes]] = {}
        self._length = 0
        self._num_growths = 0
        self._has_changing_items = False

    def pack(self, items: list[Any], encode: Callable[[list[Any]], bytes], verifies: bool = False) -> list[bytes]:
        """Return the serialized blocks of the list. A full block is reused while it has the same objects.

        With ``verifies``, all blocks are serialized. If one has changed in place, none is ever reused again.
        """
        known = self._blocks
        self._blocks = {}
        packed = []
        if len(items) > self._length:
            self._num_growths += 1
        self._length = len(items)
        for start in range(0, len(items), _BLOCK_LENGTH):
            block = items[start : start + _BLOCK_LENGTH]
            old, data = known.get(start, ([], b""))
            if len(old) != len(block) or not all(map(operator.is_, old, block)):
                data = encode(block)
            elif verifies and (current := encode(block)) != data:
                data = current
                self._has_changing_items = True
            # A list that was filled at once, such as with moving averages, may have items that change in place.
            if len(block) == _BLOCK_LENGTH and self._num_growths > 1:
                self._blocks[start] = block, data
            packed.append(data)
        if self._has_changing_items:
            self._blocks = {}
        return packed


def unpack_list(blocks: list[bytes], decode: Callable[[bytes], list[Any]]) -> list[Any]:
    """Deserialize the blocks returned by :meth:`ListPacker.pack`."""
    return [item for block in blocks for item in decode(block)]
