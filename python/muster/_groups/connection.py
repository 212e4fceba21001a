"""The connection between a member of a replica group and its rank. The Rust module ``muster_training::group`` has the
protocol.
"""

import base64
import json
import os
import socket
import threading
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, fields
from typing import Any

from muster._host import progress
from muster._host.rank import Rank
from muster._host.relaunch import second_loop_error
from muster._plan import OLD_COMMAND, launch_plan
from muster._serialize import dumps, loads
from muster._types import JsonObject

# Ranks have sent the job's keys in the launch plan since this version.
_PROTOCOL_VERSION = 4

Command = dict[str, Any]


@dataclass(frozen=True)
class Settings:
    """The field ``group`` of the launch plan."""

    num_shards: int
    # The most shards that a group computes while the job has all of its groups.
    usual_num_shards: int | None
    skip_policy: JsonObject | None
    is_elastic: bool
    in_first_group: bool
    # This machine's address.
    host: str
    # The arguments of `AbortListener`.
    abort_pipe: str
    aborted: int

    @staticmethod
    def from_plan() -> "Settings":
        values: Any = launch_plan().group or {}
        if values and values["protocol_version"] < _PROTOCOL_VERSION:
            raise SystemExit(f"error: {OLD_COMMAND}")
        return Settings(**{field.name: values.get(field.name) for field in fields(Settings)})


class Connection:
    """A connection to the rank. As an ``Endpoint``, it counts each slice as a shard."""

    def __init__(self, num_slices: int, settings: Settings) -> None:
        if Rank.is_connected:
            raise second_loop_error()
        Rank.is_connected = True
        self.num_shards = num_slices
        self.skip_policy = settings.skip_policy
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(None)
        self._socket.connect(f"\0{launch_plan().socket}")
        self.sockets = [self._socket]
        self._pid = os.getpid()
        self._send_lock = threading.Lock()
        self._error: Exception | None = None
        progress.connect(self._send)

    def next_command(self, status: Mapping[str, Any]) -> Command:
        """Send a status, and wait for the next command."""
        return self._call(status)

    def check_step(self, query: JsonObject) -> list[Any]:
        """Return the spike detector's next history, and its verdict."""
        return self._call([query])

    def report_saved(self, length: int | None) -> None:
        """Report the length of a file that was written in the background, or None if it is invalid. Thread-safe."""
        self._send(length)

    def report_failed_batch(self, batch: JsonObject) -> None:
        """Report the micro-batch in which the program has left its loop."""
        # A forked child may unwind the loop too. If the rank is gone, the program is about to be terminated.
        if os.getpid() == self._pid:
            with suppress(OSError):
                self._send(batch)

    def interrupt(self, error: Exception) -> None:
        """Raise another thread's error in the main thread, when that waits for a command."""
        self._error = error
        self._socket.shutdown(socket.SHUT_RD)

    def _send(self, message: object) -> None:
        with self._send_lock:
            self._socket.sendall(json.dumps(message, allow_nan=False).encode() + b"\n")

    def _call(self, message: object) -> Any:
        self._send(message)
        line = bytearray()
        while not line.endswith(b"\n"):
            if not (part := self._socket.recv(1 << 16)):
                if self._error is not None:
                    raise self._error
                # The rank has exited, and the job's events say why.
                raise SystemExit(1)
            line += part
        return json.loads(line)


def metric_strings(metrics: Mapping[str, float]) -> dict[str, str]:
    """Return metrics as strings, because JSON cannot represent NaN or infinity."""
    return {name: repr(float(value)) for name, value in metrics.items()}


def pack(items: list[Any]) -> str:
    """Return the ``results`` field of a status."""
    return base64.b64encode(dumps(items)).decode() if items else ""


def unpack(results: list[str]) -> list[Any]:
    """Return the items of all members, by group and then by position."""
    return [item for text in results if text for item in loads(base64.b64decode(text))]
