"""Passes the first rank's latest variables to its successor, if both share the user's state directory.

The other ranks get these variables only with the results of the next step. If the first rank fails before that, a file
has them.
"""

import os
import pickle
import time
import weakref
from collections.abc import Mapping
from contextlib import suppress

from muster._host.state_folder import state_folder
from muster._plan import launch_plan
from muster._serialize import loads
from muster._state.appendix import Appendix

_RETENTION_S = 30 * 24 * 3600


class Handover:
    """The file of one submission. Errors are ignored, because the successor then still has the earlier values."""

    def __init__(self) -> None:
        self.path = state_folder() / ".variables" / str(launch_plan().submission_id)
        self._file: int | None = None
        self._entries: Mapping[str, bytes] = {}
        # Its checksum reveals an interrupted write.
        self._appendix = Appendix(lambda _: [pickle.dumps(self._entries, protocol=4)], reserve_bytes=0)

    def write(self, entries: Mapping[str, bytes]) -> None:
        """Replace the contents."""
        self._entries = entries
        with suppress(OSError):
            if self._file is None:
                self._file = self._open()
            os.pwrite(self._file, self._appendix.encode(free_bytes=0), 0)

    def read(self) -> dict[str, bytes]:
        """Return the entries that were written last, if any."""
        try:
            self._appendix.decode(memoryview(self.path.read_bytes()))
        except OSError:
            return {}
        return loads(self._appendix.records[0]) if self._appendix.records else {}

    def _open(self) -> int:
        folder = self.path.parent
        folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        folder.mkdir(exist_ok=True)
        for path in folder.iterdir():
            with suppress(OSError):
                if path.stat().st_mtime < time.time() - _RETENTION_S:
                    path.unlink()
        file = os.open(self.path, os.O_WRONLY | os.O_CREAT, 0o600)
        weakref.finalize(self, os.close, file)
        return file
