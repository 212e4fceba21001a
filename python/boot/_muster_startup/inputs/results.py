"""Protects the results of a finished job whose program runs again.

The code after the loop then sees the initial values of the loop's variables, so what it writes may be worthless.
"""

import atexit
import errno
import filecmp
import os
import shutil
import tempfile
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from ..patches import replace_function, replace_open
from ..unobserved import call_unobserved, is_unobserved
from .hooks import ProtectionError
from .places import resolve
from .writes import Writes

COPIES_FOLDER = "muster-replaced"

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR


class KeptCopies:
    """Copies each earlier file before the program replaces or deletes it."""

    def __init__(self, writes: Writes, project: str, label: str) -> None:
        self._writes = writes
        self._root = os.path.join(project, COPIES_FOLDER)
        self._folder = os.path.join(self._root, label)
        # The copies that this process has made, by the path of the original.
        self._copies: dict[str, str] = {}

    def before_change(self, path: str) -> None:
        """Copies a file if it has earlier contents. If that fails, the program's write fails too."""
        name = self._writes.name_of_earlier_file(path)
        if name is None:
            return
        copy = os.path.join(self._folder, name.lstrip("/"))
        partial = f"{copy}.{os.urandom(8).hex()}"
        try:
            os.makedirs(os.path.dirname(copy), exist_ok=True)
            # This also keeps the copies out of the snapshots of later jobs.
            with open(os.path.join(self._root, ".gitignore"), "w") as file:
                file.write("*\n")
            shutil.copy2(path, partial)
            with open(partial, "rb") as contents:
                os.fsync(contents.fileno())
            if _rename_if_first(partial, copy):
                self._copies[os.path.abspath(path)] = copy
        except OSError as error:
            # Another rank may have deleted the file, after it has made the copy.
            if not os.path.exists(copy):
                message = f"cannot keep a copy of {path} in {self._root} ({error.strerror}); move that file away"
                raise ProtectionError(error.errno, message) from None
        finally:
            with suppress(OSError):
                os.remove(partial)

    def discard(self) -> None:
        """Deletes the copies, because the job has gone on to train."""
        for path in list(self._copies):
            self._delete(path)

    def finish(self) -> "str | None":
        """Deletes the copies that equal the new files. Returns a note about the others, if there are any."""
        for path, copy in list(self._copies.items()):
            if os.path.isfile(path) and filecmp.cmp(path, copy, shallow=False):
                self._delete(path)
        if not self._copies:
            return None
        first, *others = self._copies.values()
        rest = f", with {len(others)} more" if others else ""
        return f"the previous {os.path.relpath(first, self._folder)} is kept in {self._folder}{rest}"

    def _delete(self, path: str) -> None:
        copy = self._copies.pop(path)
        with suppress(OSError):
            os.remove(copy)
            os.removedirs(os.path.dirname(copy))
        with suppress(OSError):
            if os.listdir(self._root) == [".gitignore"]:
                os.remove(os.path.join(self._root, ".gitignore"))
                os.rmdir(self._root)


def _rename_if_first(source: str, destination: str) -> bool:
    """Gives a copy its name. A rank that comes later may have copied a file that was already being replaced."""
    try:
        os.link(source, destination)
    except FileExistsError:
        return False
    except OSError:
        # The file system has no hard links.
        if os.path.exists(destination):
            return False
        os.rename(source, destination)
    return True


class ScratchFolder:
    """A temporary place for writes that are discarded."""

    def __init__(self) -> None:
        self._folder: str | None = None

    def path_for(self, path: Any) -> str:
        """Returns the file that stands for a real one."""
        if self._folder is None:
            self._folder = tempfile.mkdtemp(prefix="muster-discarded-")
            atexit.register(self._delete, os.getpid())
        diverted = os.path.join(self._folder, os.path.abspath(os.fsdecode(path)).lstrip("/"))
        os.makedirs(os.path.dirname(diverted), exist_ok=True)
        return diverted

    def _delete(self, owner: int) -> None:
        if self._folder and os.getpid() == owner:
            shutil.rmtree(self._folder, ignore_errors=True)


class UnchangedFiles:
    """Discards every change to an earlier file, so that the program only adds the outputs that are missing."""

    def __init__(self, writes: Writes) -> None:
        self._writes = writes
        self.is_active = True
        self._scratch = ScratchFolder()
        # The folders that the program believes it has deleted.
        self._kept_folders: set[str] = set()
        replace_open(self._open)
        replace_function(os, "open", self._open_descriptor)
        for name in ("rename", "replace"):
            replace_function(os, name, self._move)
        for name in ("remove", "unlink"):
            replace_function(os, name, self._remove)
        replace_function(os, "rmdir", self._remove_folder)
        replace_function(os, "mkdir", self._create_folder)

    def destination(self, path: Any, *, keeps_contents: bool = False) -> Any:
        """Returns the path to which a write goes: a temporary one if ``path`` has earlier contents."""
        if not self._is_kept(path):
            return path
        diverted = self._scratch.path_for(path)
        if keeps_contents and not os.path.exists(diverted):
            shutil.copyfile(path, diverted)
        return diverted

    def _is_kept(self, path: Any, dir_fd: "int | None" = None) -> bool:
        if not self.is_active or is_unobserved() or not isinstance(path, (str, bytes, os.PathLike)):
            return False
        return call_unobserved(self._writes.name_of_earlier_file, resolve(path, dir_fd)) is not None

    def _destination_of_update(self, path: Any) -> Any:
        # NumPy maps a data set for writing by default, and copying it could fill the disk.
        is_result = isinstance(path, (str, bytes, os.PathLike)) and self._writes.is_own(os.fsdecode(path))
        return self.destination(path, keeps_contents=True) if is_result else path

    def _open(self, original: Callable[..., Any], /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if "w" in mode or "a" in mode:
            file = self.destination(file, keeps_contents="a" in mode and "+" in mode)
        elif "+" in mode and "x" not in mode:
            file = self._destination_of_update(file)
        return original(file, mode, *args, **kwargs)

    def _open_descriptor(self, original: Callable[..., Any], /, path: Any, flags: int, *args: Any, **kw: Any) -> Any:
        if flags & _WRITE_FLAGS and not flags & os.O_EXCL and kw.get("dir_fd") is None:
            if flags & (os.O_TRUNC | os.O_WRONLY):
                diverted = self.destination(path)
            else:
                diverted = self._destination_of_update(path)
            if diverted is not path:
                path = diverted
                flags |= os.O_CREAT
        return original(path, flags, *args, **kw)

    def _move(self, original: Callable[..., Any], /, src: Any, dst: Any, **kwargs: Any) -> None:
        source_folder = kwargs.get("src_dir_fd")
        if self._is_kept(dst, kwargs.get("dst_dir_fd")):
            os.remove(src, dir_fd=source_folder)
        elif self._is_kept(src, source_folder):
            shutil.copy2(resolve(src, source_folder), resolve(dst, kwargs.get("dst_dir_fd")))
        else:
            original(src, dst, **kwargs)

    def _remove(self, original: Callable[..., Any], /, path: Any, *, dir_fd: "int | None" = None) -> None:
        if not self._is_kept(path, dir_fd):
            original(path, dir_fd=dir_fd)

    def _remove_folder(self, original: Callable[..., Any], /, path: Any, *, dir_fd: "int | None" = None) -> None:
        try:
            original(path, dir_fd=dir_fd)
        except OSError as error:
            if error.errno != errno.ENOTEMPTY or not self.is_active:
                raise
            self._kept_folders.add(resolve(path, dir_fd))

    def _create_folder(self, original: Callable[..., Any], /, path: Any, *args: Any, **kwargs: Any) -> None:
        if resolve(path, kwargs.get("dir_fd")) not in self._kept_folders:
            original(path, *args, **kwargs)
