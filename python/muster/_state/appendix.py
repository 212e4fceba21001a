"""The part of the training state that may differ between ranks. The state's checksum and hashes leave it out.

    appendix = b"apx1", length of the rest: u32, [0: u32], records
    record   = length: u32, CRC-32: u32, bytes

Hashes end before the appendix. With the zero, they take it for free space instead, so that a state has the same hashes
with and without it.

A process may fetch the state in parts from several ranks. If a part ends among records that differ, the later records
are unreadable. Records that are known to differ therefore come last.
"""

import struct
import zlib
from collections.abc import Callable

_MAGIC = b"apx1"
_HEADER = struct.Struct("<4sI")
_RECORD_HEADER = struct.Struct("<II")
_BLANK_MARK = bytes(4)

RECORD_OVERHEAD_BYTES = _RECORD_HEADER.size


class Appendix:
    """A list of records. An object passed to ``muster.Run`` may have one as ``appendix``.

    Args:
        collect: Returns the records to save, given the number of free bytes. They must be equal on all ranks at step 0.
        reserve_bytes: The space to add to the state for them.
        has_attributes: Whether the records hold the attributes of the models and the data, as a trainer's do.
        is_blank: Whether hashes take the appendix for free space. It is then left out if it has no records.
    """

    def __init__(
        self,
        collect: Callable[[int], list[bytes]],
        reserve_bytes: int,
        has_attributes: bool = False,
        is_blank: bool = False,
    ) -> None:
        self._blank_mark = _BLANK_MARK if is_blank else b""
        self.has_attributes = has_attributes
        self._collect = collect
        self.reserve_bytes = reserve_bytes
        # The intact records of the state that was loaded last, for the owner's `load_state_dict`.
        self.records: list[bytes] = []

    def encode(self, free_bytes: int) -> bytes:
        """Collect and serialize the records."""
        records = self._collect(free_bytes - _HEADER.size - len(self._blank_mark))
        if self._blank_mark and not records:
            return b""
        parts = [self._blank_mark]
        for record in records:
            parts += [_RECORD_HEADER.pack(len(record), zlib.crc32(record)), record]
        return b"".join([_HEADER.pack(_MAGIC, sum(map(len, parts))), *parts])

    def decode(self, data: memoryview) -> None:
        """Set ``records`` from the start of ``data``. The states of earlier releases have no appendix."""
        self.records = []
        if data[: len(_MAGIC)] != _MAGIC:
            return
        _, total_length = _HEADER.unpack_from(data)
        data = data[_HEADER.size : _HEADER.size + total_length]
        if data[: len(_BLANK_MARK)] == _BLANK_MARK:
            data = data[len(_BLANK_MARK) :]
        while len(data) > _RECORD_HEADER.size:
            length, checksum = _RECORD_HEADER.unpack_from(data)
            record = data[_RECORD_HEADER.size : _RECORD_HEADER.size + length]
            if not length or zlib.crc32(record) != checksum:
                return
            self.records.append(bytes(record))
            data = data[_RECORD_HEADER.size + length :]
