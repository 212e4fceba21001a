"""A copy-on-write view of the file system. Its state is in files, so all processes of a run share it.

``files`` has each new or changed file at its absolute path. ``removed`` has an empty file for each original that the
program has removed. Paths that a kernel overlay protects, and the writable folders, are changed in place.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from io import FileIO
from os import (
    access,
    chmod,
    chown,
    getcwd,
    link,
    lstat,
    mkdir,
    readlink,
    replace,
    rmdir,
    scandir,
    symlink,
    unlink,
    utime,
)
from stat import S_IMODE, S_IRWXU, S_ISDIR, S_ISLNK, S_ISREG

# The names above are the original functions, because `files` patches `os` later.

# Linux's limit.
_MAX_LINKS = 40
_DEVICE_FOLDERS = ("/dev", "/dev/pts", "/dev/shm")


class View:
    """Maps the program's paths to real ones. Every method but ``resolve`` takes the result of ``resolve``."""

    def __init__(self, changes: str, writable: Iterable[str]) -> None:
        self._files = f"{changes}/files"
        self._removed = f"{changes}/removed"
        self._writable = tuple(os.path.join(path, "") for path in (changes, "/proc", "/dev/fd", *writable))
        self._overlays = tuple(_find_overlays())

    def is_unchanged(self) -> bool:
        """Return whether the view equals the real file system."""
        return not access(self._files, os.F_OK)

    def resolve(self, path: str, dir_fd: int | None = None, follows: bool = True) -> str:
        """Return an absolute path without links. ``follows`` applies to its last component."""
        if not path.startswith("/"):
            start = getcwd() if dir_fd is None else readlink(f"/proc/self/fd/{dir_fd}")
            path = f"{start}/{path}"
        pending = self.original_path(path).rstrip("/").split("/")[::-1]
        resolved = ""
        num_links = 0
        while pending:
            name = pending.pop()
            if name == "..":
                resolved = resolved.rpartition("/")[0]
            elif name not in ("", "."):
                child = f"{resolved}/{name}"
                # The links in these folders name open files, which may have no path.
                is_followed = (follows or pending) and not child.startswith(("/proc/", "/dev/fd", "/dev/std"))
                if not is_followed or not S_ISLNK(_mode(real := self.for_reading(child))):
                    resolved = child
                    continue
                if (num_links := num_links + 1) > _MAX_LINKS:
                    raise _error(errno.ELOOP, path)
                target = self.original_path(readlink(real))
                resolved = "" if target.startswith("/") else resolved
                pending += target.split("/")[::-1]
        return resolved or "/"

    def original_path(self, path: str) -> str:
        """Return the program's name for a real path."""
        return path[len(self._files) :] if path.startswith(f"{self._files}/") else path

    def for_reading(self, path: str) -> str:
        """Return the real path that has the contents."""
        copy = self._files + path
        mode = _mode(copy)
        is_copy = mode and not (S_ISDIR(mode) and _mode(path))
        return copy if is_copy or self._is_removed(path) else path

    def for_replacing(self, path: str) -> str:
        """Return the real path at which to write a file's new contents."""
        if S_ISDIR(_mode(self.for_reading(path))):
            raise _error(errno.EISDIR, path)
        return self._destination(path)

    def for_creating(self, path: str) -> str:
        """Return the real path for a call that must fail if the path exists."""
        existing = self.for_reading(path)
        return existing if _mode(existing) else self._destination(path)

    def for_writing(self, path: str) -> str:
        """Return the real path at which to change the existing contents."""
        source = self.for_reading(path)
        copy = self._destination(path)
        if source != copy and _mode(source):
            _copy(source, copy, publish=_publish_if_first)
        return copy

    def remove(self, path: str, is_folder: bool) -> None:
        """Do the work of ``os.rmdir`` or ``os.unlink``."""
        remove = rmdir if is_folder else unlink
        if self._is_changed_in_place(path) and f"{path}/" not in self._overlays:
            remove(path)
            return
        if S_ISDIR(lstat(self.for_reading(path)).st_mode) != is_folder:
            raise _error(errno.ENOTDIR if is_folder else errno.EISDIR, path)
        if is_folder and self.entries(path):
            raise _error(errno.ENOTEMPTY, path)
        self._hide(path)
        with suppress(FileNotFoundError):
            remove(self._files + path)

    def move(self, source: str, target: str) -> None:
        """Do the work of ``os.replace``."""
        real_source = self.for_reading(source)
        mode = lstat(real_source).st_mode
        if source == target:
            return
        if target.startswith(f"{source}/"):
            raise _error(errno.EINVAL, target)
        if replaced := _mode(self.for_reading(target)):
            if S_ISDIR(replaced) != S_ISDIR(mode):
                raise _error(errno.EISDIR if S_ISDIR(replaced) else errno.ENOTDIR, target)
            if S_ISDIR(replaced) and self.entries(target):
                raise _error(errno.ENOTEMPTY, target)
        real_target = self._destination(target)
        if real_source != source or self._is_changed_in_place(source):
            try:
                replace(real_source, real_target)
            except OSError as error:
                # An overlay renames only within itself, and for an ordinary user only the folders that it has created.
                if error.errno not in (errno.EXDEV, errno.EBUSY):
                    raise
            else:
                for path, real in ((source, real_source), (target, real_target)):
                    if path != real:
                        self._hide(path)
                return
        _copy(real_source, real_target, publish=replace)
        if S_ISDIR(mode):
            for name in self.entries(source):
                self.move(f"{source}/{name}", f"{target}/{name}")
        self.remove(source, is_folder=S_ISDIR(mode))

    def has_changed_entries(self, folder: str) -> bool:
        """Return whether a listing of the real folder may be wrong."""
        return bool(_mode(self._files + folder)) or self._is_removed(folder)

    def entries(self, folder: str) -> dict[str, os.DirEntry[str]]:
        """Return a folder's entries by name. The originals keep their order."""
        with scandir(self.for_reading(folder)) as listing:
            entries = {entry.name: entry for entry in listing}
        if self.for_reading(folder) == folder and self.has_changed_entries(folder):
            entries = {name: entry for name, entry in entries.items() if not self._is_removed(f"{folder}/{name}")}
            with scandir(self._files + folder) as listing:
                entries.update((entry.name, entry) for entry in listing)
        return entries

    def _destination(self, path: str) -> str:
        if self._is_changed_in_place(path):
            return path
        parent = os.path.dirname(path)
        if not S_ISDIR(_mode(self.for_reading(parent))):
            raise _error(errno.ENOENT, path)
        _make_folders(self._files + parent)
        return self._files + path

    def _is_changed_in_place(self, path: str) -> bool:
        if f"{path}/".startswith(self._writable) or os.path.dirname(path) in _DEVICE_FOLDERS:
            return True
        if not f"{path}/".startswith(self._overlays) or self._is_removed(path):
            return False
        mode = _mode(path)
        # An ordinary user's overlay cannot change a file of another user or group, or anything below such a folder.
        # This call changes nothing, but fails in such a folder.
        try:
            chown(path if S_ISDIR(mode) else os.path.dirname(path), -1, -1)
        except OSError:
            return False
        if not S_ISREG(mode) or os.geteuid() == 0:
            return True
        with suppress(FileNotFoundError):
            status = lstat(path)
            return (status.st_uid, status.st_gid) == (os.geteuid(), os.getegid())
        return True

    def _is_removed(self, path: str) -> bool:
        try:
            return S_ISREG(lstat(self._removed + path).st_mode)
        except OSError as error:
            # A folder above the path was removed.
            return error.errno == errno.ENOTDIR

    def _hide(self, path: str) -> None:
        if not _mode(path) or self._is_removed(path):
            return
        for root in (self._files, self._removed):
            _make_folders(root + os.path.dirname(path))
        if _mode(self._removed + path):
            shutil.rmtree(self._removed + path, ignore_errors=True)
        FileIO(self._removed + path, "w").close()


def _find_overlays() -> Iterator[str]:
    """Yield this process's overlays. A process that a server has started for the program may have none."""
    with open("/proc/self/mounts", "rb") as mounts:
        for line in mounts:
            source, folder = line.split(b" ")[:2]
            if source == b"muster-sandbox":
                folder = re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], base=8)]), folder)
                yield f"{os.fsdecode(folder)}/"


def _copy(source: str, target: str, publish: Callable[[str, str], None]) -> None:
    """Copy a file or a link atomically, or a folder without its entries."""
    status = lstat(source)
    if S_ISDIR(status.st_mode):
        with suppress(FileExistsError):
            mkdir(target, S_IMODE(status.st_mode) | S_IRWXU)
        return
    staging = f"{os.path.dirname(target)}/.muster-{os.urandom(8).hex()}"
    if S_ISLNK(status.st_mode):
        symlink(readlink(source), staging)
    elif S_ISREG(status.st_mode):
        with FileIO(source) as original, FileIO(staging, "w") as copy:
            while os.sendfile(copy.fileno(), original.fileno(), None, status.st_size):
                pass
        chmod(staging, S_IMODE(status.st_mode))
        utime(staging, ns=(status.st_atime_ns, status.st_mtime_ns))
    else:
        raise _error(errno.EACCES, source)
    publish(staging, target)


def _publish_if_first(staging: str, target: str) -> None:
    """Rename a copy, unless another process has made one. That process may already be writing to it."""
    with suppress(FileExistsError):
        link(staging, target, follow_symlinks=False)
    unlink(staging)


def _make_folders(path: str) -> None:
    if not _mode(path):
        _make_folders(os.path.dirname(path))
        with suppress(FileExistsError):
            mkdir(path)


def _mode(path: str) -> int:
    """Return the type and permissions of a real file, or 0 if there is none."""
    # Raising an exception takes longer than a second system call.
    if not access(path, os.F_OK, follow_symlinks=False):
        return 0
    try:
        return lstat(path).st_mode
    except OSError:
        return 0


def _error(number: int, path: str) -> OSError:
    return OSError(number, os.strerror(number), path)
