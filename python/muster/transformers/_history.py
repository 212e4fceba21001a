"""``TrainerState.log_history`` in a form that is cheap to save after every step."""

import io
from typing import Any

from muster._adapter.profile import Profile
from muster._serialize import dumps_loadable, load
from muster.transformers._process import warn

# About 40,000 entries. The limit must not depend on the number of steps, which may change when a run resumes.
MAX_BYTES = 4 << 20

_TIMING_SUFFIXES = ("_runtime", "_per_second", "_time")


def is_timing(name: object) -> bool:
    """Return whether a metric is a duration or a speed, which differs between ranks."""
    return str(name).endswith(_TIMING_SUFFIXES)


class PackedHistory:
    """The entries of a log without their timings. Each is serialized only once."""

    def __init__(self, profile: Profile) -> None:
        self._profile = profile
        self._packed = bytearray()
        self._num_entries = 0

    def pack(self, entries: list[dict[str, Any]]) -> bytearray:
        """Return the serialized form of a log that has grown since the last call. It is extended in place."""
        if len(entries) != self._num_entries:
            self._packed += b"".join(_serialize(entry, self._profile) for entry in entries[self._num_entries :])
            self._num_entries = len(entries)
        if len(self._packed) > MAX_BYTES:
            warn(
                f"log_history exceeds {MAX_BYTES >> 20} MiB, so a restarted rank will have only its later entries;"
                " raise logging_steps to keep all of them",
                kind="service",
            )
            stream = io.BytesIO(self._packed)
            while len(self._packed) - stream.tell() > MAX_BYTES // 2:
                load(stream)
            self._packed = bytearray(stream.read())
        return self._packed

    def unpack(self, packed: bytearray) -> list[dict[str, Any]]:
        """Deserialize the output of :meth:`pack`. Later calls of ``pack`` append to it."""
        stream = io.BytesIO(packed)
        entries = []
        while stream.tell() < len(packed):
            entries.append(load(stream))
        self._packed = packed
        self._num_entries = len(entries)
        return entries


def checked_dumps(value: object, owner: str) -> bytes:
    """Serialize a value, or raise an error that names its owner if it could not be loaded again."""
    try:
        return dumps_loadable(value)
    except Exception as error:
        problem = str(error).partition(";")[0]
        raise TypeError(
            f"{owner} cannot be saved ({problem}); use numbers, strings, tensors, lists and dicts"
        ) from None


def _serialize(entry: dict[str, Any], profile: Profile) -> bytes:
    values = {
        name: value for name, value in entry.items() if not is_timing(name) and not profile.is_process_metric(name)
    }
    return checked_dumps(values, f"the log entry with {', '.join(map(str, values))}")
