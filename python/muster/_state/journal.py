"""An append-only part of the training state. Saving it copies only the bytes that were added since the last save."""

import zlib

import torch
from torch import Tensor

# The length and the checksum of the contents.
Mark = tuple[int, int]


class Journal:
    """Bytes that are saved incrementally. An object passed to ``muster.Run`` may have one as ``journal``.

    Its capacity is the run's ``reserve_bytes``. The owner stores the result of :meth:`write` in its ``state_dict``.
    """

    def __init__(self) -> None:
        self._memory: memoryview | None = None
        self._source = bytearray()
        self._length = 0
        self._checksum = 0

    def attach(self, memory: Tensor) -> None:
        """Use ``memory``, which may hold saved contents."""
        self._memory = memory.view(torch.uint8).numpy().data

    def write(self, data: bytearray) -> Mark:
        """Save ``data``. If it is the same object as before, it must only have been appended to."""
        if self._memory is None:
            return 0, 0
        if data is not self._source:
            # Zero the old contents, so that equal states are bytewise equal.
            self._memory[: self._length] = bytes(self._length)
            self._source = data
            self._length = 0
            self._checksum = 0
        added = data[self._length :]
        self._memory[self._length : len(data)] = added
        self._length = len(data)
        self._checksum = zlib.crc32(added, self._checksum)
        return self._length, self._checksum

    def contents(self) -> bytes:
        """Return the bytes that were saved last."""
        assert self._memory is not None
        return bytes(self._memory[: self._length])

    def restore(self, contents: bytes) -> None:
        """Put the result of :meth:`contents` in the memory, for :meth:`read`."""
        assert self._memory is not None
        self._memory[: len(contents)] = contents

    def read(self, mark: Mark) -> bytearray:
        """Return the contents that had been saved when :meth:`write` returned ``mark``, and discard any later ones."""
        assert self._memory is not None
        length, self._checksum = mark
        self._memory[length:] = bytes(len(self._memory) - length)
        self._source = bytearray(self._memory[:length])
        self._length = length
        return self._source
