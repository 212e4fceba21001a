"""The earlier versions of the files that a submission replaces or deletes. All its processes share them."""

import filecmp
import os
import shutil
from contextlib import suppress

from ..inputs.journal import Journal
from .intercept import ProtectionError
from .view import copy_file


class Copies:
    """A folder in the project's ``muster-replaced``. Each copy has the name that the journal has for its file."""

    def __init__(self, journal: Journal, project: str, label: str) -> None:
        self._journal = journal
        self._project = project
        self._root = os.path.join(project, "muster-replaced")
        self._folder = os.path.join(self._root, label)

    def add(self, name: str, *, is_unlinked: bool) -> None:
        """Copies a file, unless another process has done so. ``is_unlinked`` says that its contents will not change."""
        path, copy = self._paths(name)
        if os.path.lexists(copy):
            return
        try:
            os.makedirs(os.path.dirname(copy), exist_ok=True)
            # This also keeps the copies out of the snapshots of later jobs.
            with suppress(FileExistsError), open(os.path.join(self._root, ".gitignore"), "x") as file:
                file.write("*\n")
            if is_unlinked:
                with suppress(OSError):
                    os.link(path, copy, follow_symlinks=False)
            if not os.path.lexists(copy):
                copy_file(path, copy, publish=_publish)
            self._journal.add({"kind": "copy", "name": name})
        except OSError as error:
            # Another rank may have deleted the file, after it has made the copy.
            if not os.path.lexists(copy):
                message = f"cannot keep a copy of {path} in {self._root} ({error.strerror}); move that file away"
                raise ProtectionError(error.errno, message) from None

    def undo(self) -> None:
        """Puts back the earlier files, and deletes those that this submission has created."""
        for name in reversed(self._journal.created):
            path, _ = self._paths(name)
            with suppress(OSError):
                if name not in self._journal.copied:
                    os.rmdir(path) if os.path.isdir(path) and not os.path.islink(path) else os.remove(path)
        for name in self._journal.copied:
            path, copy = self._paths(name)
            with suppress(OSError):
                os.makedirs(os.path.dirname(path), exist_ok=True)
                shutil.move(copy, path)
                self.delete(name)

    def finish(self) -> "str | None":
        """Deletes the copies that equal the new files. Returns a note about the others, if there are any."""
        kept = []
        for name in self._journal.copied:
            path, copy = self._paths(name)
            if os.path.isfile(path) and os.path.isfile(copy) and filecmp.cmp(path, copy, shallow=False):
                self.delete(name)
            elif os.path.lexists(copy):
                kept.append(name)
        others = f", with {len(kept) - 1} more" if len(kept) > 1 else ""
        return f"the previous {kept[0]} is kept in {self._folder}{others}" if kept else None

    def delete(self, name: str) -> None:
        """Deletes a copy, and the folders that are then empty."""
        _, copy = self._paths(name)
        with suppress(OSError):
            os.remove(copy)
        with suppress(OSError):
            os.removedirs(os.path.dirname(copy))
        with suppress(OSError):
            if os.listdir(self._root) == [".gitignore"]:
                shutil.rmtree(self._root)

    def _paths(self, name: str) -> "tuple[str, str]":
        return os.path.join(self._project, name), os.path.join(self._folder, name.lstrip("/"))


def _publish(staging: str, copy: str) -> None:
    with suppress(FileNotFoundError), open(staging, "rb") as contents:
        os.fsync(contents.fileno())
    # A rank that comes later may have copied a file that was already being replaced.
    os.remove(staging) if os.path.lexists(copy) else os.rename(staging, copy)
