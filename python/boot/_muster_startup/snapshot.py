"""The submitted files of a program that runs in its own folder, which may have been edited since.

If the folder was too large to be sent, there are only hashes, and an edited file is an error.
"""

import json
import os
from io import FileIO

from .plan import SnapshotPlan


class Snapshot:
    """Finds the submitted version of a file."""

    def __init__(self, plan: SnapshotPlan) -> None:
        self._files = os.path.join(plan.root, "files")
        self._prefixes = [os.path.join(resolve(plan.folder), "") for resolve in (os.path.abspath, os.path.realpath)]
        self._hashes: dict[str, str] | None = None
        if not os.path.isdir(self._files):
            # Importing this later, while a module is being checked, would recurse.
            import hashlib

            self._sha256 = hashlib.sha256
            self._hashes = json.loads(read_file(os.path.join(plan.root, "index.json")))["files"]

    def name_of(self, path: str) -> "str | None":
        """Returns a path relative to the program's folder, or None if it lies outside."""
        try:
            path = os.path.join(os.path.abspath(path), "")
        except (OSError, TypeError):
            return None
        return next((path[len(prefix) : -1] for prefix in self._prefixes if path.startswith(prefix)), None)

    def replacement(self, path: str) -> "str | None":
        """Returns the submitted copy of a file that has been edited or deleted, and None for any other file."""
        name = self.name_of(path)
        if not name:
            return None
        if self._hashes is None:
            copy = os.path.join(self._files, name)
            submitted = _read_if_present(copy)
            return None if submitted is None or submitted == _read_if_present(path) else copy
        if name in self._hashes and self._sha256(_read_if_present(path) or b"").hexdigest() != self._hashes[name]:
            # A program could catch an ImportError, and continue without the module.
            raise RuntimeError(f"{path} changed after the job was submitted; undo the change, or submit the job again")
        return None


def read_file(path: str) -> bytes:
    """Returns the real contents of a file, even while ``open`` is redirected."""
    with FileIO(path) as file:
        return file.readall()


def _read_if_present(path: str) -> "bytes | None":
    try:
        return read_file(path)
    except OSError:
        return None
