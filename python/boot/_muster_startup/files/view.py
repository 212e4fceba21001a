"""A copy-on-write view of the file system. Its state is in files, so all processes of a launch share it.

``files`` has each new or changed file at its absolute path. ``removed`` has an empty file for each original that the
program has removed. A policy decides which operations are diverted there, and all others change the real files.
"""

from __future__ import annotations

import errno
import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from io import FileIO
from itertools import chain

# These stay the original functions when `intercept` patches `os`.
from os import access, chmod, getcwd, link, listdir, lstat, mkdir, readlink, replace, rmdir, symlink, unlink, utime
from stat import S_IMODE, S_IRWXU, S_ISDIR, S_ISLNK, S_ISREG
from typing import Any

from ..unobserved import call_unobserved
from .handles import reopen
from .policies import Decision, Operation

# Linux's limit.
_MAX_LINKS = 40
_DEVICE_FOLDERS = ("/dev", "/dev/pts", "/dev/shm")
# A link whose target starts so stands for an original that the program has moved. It saves copying a checkpoint.
_MOVED = "/././."


class View:
    """Maps the program's paths to real ones. Every method but ``resolve`` takes the result of ``resolve``."""

    def __init__(self, folder: str, decide: Callable[[Operation, str], Decision], *, has_peers: bool = False) -> None:
        self.files = f"{folder}/files"
        self._removed = f"{folder}/removed"
        self._unviewed = (f"{folder}/", "/proc/", "/dev/fd/")
        self._decide = decide
        # The time from which other ranks may have written files that the program has not seen.
        self._peers_since_ns = time.time_ns() if has_peers else None
        # The further arguments with which each diverted SQLite database was opened, by the id of its connection.
        self.connection_options: dict[int, tuple[Any, Any]] = {}

    def is_unchanged(self) -> bool:
        """Return whether the view equals the real file system."""
        return not access(self.files, os.F_OK)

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
                if not is_followed or not S_ISLNK(mode_of(real := self.for_reading(child))):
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
        return path[len(self.files) :] if path.startswith(f"{self.files}/") else path

    def for_reading(self, path: str) -> str:
        """Return the real path that has the contents."""
        copy = self.files + path
        mode = mode_of(copy)
        if S_ISLNK(mode) and (target := readlink(copy)).startswith(_MOVED):
            return target[len(_MOVED) :]
        is_copy = mode and not (S_ISDIR(mode) and mode_of(path))
        return copy if is_copy or self._is_removed(path) else path

    def for_creating(self, path: str) -> str:
        """Return the real path for a call that must fail if the path exists."""
        existing = self.for_reading(path)
        return existing if mode_of(existing) else self._destination(Operation.APPEND, path)

    def path_for(self, operation: Operation, path: str, keeps_contents: bool = False) -> str:
        """Return the real path at which to open a file."""
        source = self.for_reading(path)
        if operation is Operation.READ:
            return source
        if operation is Operation.REPLACE and S_ISDIR(mode_of(source)):
            raise _error(errno.EISDIR, path)
        copy = self._destination(operation, path)
        if source != copy and mode_of(source):
            if source != path:
                unlink(copy)
            if keeps_contents or operation is not Operation.REPLACE:
                copy_file(source, copy, publish=_publish_if_first)
        return copy

    def divert_descriptor(self, descriptor: int) -> None:
        """Prepare an open file for its truncation."""
        path = readlink(f"/proc/self/fd/{descriptor}")
        if S_ISREG(mode_of(path)) and (copy := self.path_for(Operation.REPLACE, path, keeps_contents=True)) != path:
            reopen(descriptor, copy, os.lseek(descriptor, 0, os.SEEK_CUR))

    def create_folder(self, path: str, mode: int) -> None:
        """Do the work of ``os.mkdir``."""
        if mode_of(self.for_reading(path)):
            if self._decide(Operation.CREATE_FOLDER, path) is not Decision.SKIP:
                raise _error(errno.EEXIST, path)
        elif S_ISDIR(mode_of(path)) and S_ISREG(mode_of(self._removed + path)):
            # The real folder serves again, so that native code finds the new files in it.
            unlink(self._removed + path)
            for name in listdir(path):
                self.hide(f"{path}/{name}")
        else:
            mkdir(self._destination(Operation.CREATE_FOLDER, path), mode)

    def remove(self, path: str, is_folder: bool) -> None:
        """Do the work of ``os.rmdir`` or ``os.unlink``."""
        remove = rmdir if is_folder else unlink
        is_in_place = self._is_in_place(Operation.REMOVE, path)
        if is_in_place and not self.has_changed_entries(path):
            remove(path)
            return
        if S_ISDIR(lstat(self.for_reading(path)).st_mode) != is_folder:
            raise _error(errno.ENOTDIR if is_folder else errno.EISDIR, path)
        if is_folder and not all(self._is_from_peer(f"{path}/{name}") for name in self.names(path)):
            raise _error(errno.ENOTEMPTY, path)
        if is_in_place and not listdir(path):
            remove(path)
        self.hide(path)

    def move(self, source: str, target: str) -> None:
        """Do the work of ``os.replace``."""
        real_source = self.for_reading(source)
        mode = lstat(real_source).st_mode
        if source == target:
            return
        if target.startswith(f"{source}/"):
            raise _error(errno.EINVAL, target)
        if replaced := mode_of(self.for_reading(target)):
            if S_ISDIR(replaced) != S_ISDIR(mode):
                raise _error(errno.EISDIR if S_ISDIR(replaced) else errno.ENOTDIR, target)
            if S_ISDIR(replaced) and self.names(target):
                raise _error(errno.ENOTEMPTY, target)
        is_in_place = self._is_in_place(Operation.MOVE, source) and not self.has_changed_entries(source)
        if is_in_place and self._is_in_place(Operation.REPLACE, target) and not self.has_changed_entries(target):
            try:
                replace(source, target)
                return
            except OSError as error:
                # An overlay renames only within itself, and for an ordinary user only the folders that it has created.
                if error.errno not in (errno.EXDEV, errno.EBUSY):
                    raise
        if S_ISDIR(mode):
            if not replaced:
                self.create_folder(target, S_IMODE(mode) | S_IRWXU)
            for name in self.names(source):
                self.move(f"{source}/{name}", f"{target}/{name}")
        elif is_in_place or real_source == self.files + source:
            real_target = self._destination(Operation.REPLACE, target)
            try:
                replace(real_source, real_target)
            except OSError:
                copy_file(real_source, real_target, publish=replace)
                unlink(real_source)
        else:
            self._destination(Operation.REPLACE, target)
            self.hide(target)
            _make_folders(self.files + os.path.dirname(target))
            symlink(_MOVED + real_source, self.files + target)
        if S_ISDIR(mode):
            self.remove(source, is_folder=True)
        else:
            self.hide(source)

    def hide(self, path: str) -> None:
        """Remove a path from the view, with everything below it."""
        if mode_of(path) and not self._is_removed(path):
            for root in (self.files, self._removed):
                _make_folders(root + os.path.dirname(path))
            _delete(self._removed + path)
            FileIO(self._removed + path, "w").close()
        _delete(self.files + path)

    def restore(self, is_selected: Callable[[str], bool]) -> None:
        """Show the selected originals again."""
        for root in (self._removed, self.files):
            for path in [f"{folder}/{name}"[len(root) :] for folder, _, names in os.walk(root) for name in names]:
                if is_selected(path):
                    _delete(root + path)

    def has_changed_entries(self, folder: str) -> bool:
        """Return whether a listing of the real folder may be wrong."""
        return bool(mode_of(self.files + folder)) or self._is_removed(folder)

    def names(self, folder: str) -> list[str]:
        """Return the entries of a folder. The originals keep their order."""
        names = listdir(self.for_reading(folder))
        if self.for_reading(folder) == folder and self.has_changed_entries(folder):
            names = [name for name in names if not self._is_removed(f"{folder}/{name}")]
            names = list(dict.fromkeys(names + listdir(self.files + folder)))
        return names

    def scan(self, folder: str, prefix: Any) -> _Listing:
        """Do the work of ``os.scandir``. The program calls the folder ``prefix``."""
        return _Listing([_Entry(prefix, folder, name) for name in self.names(folder)])

    def _destination(self, operation: Operation, path: str) -> str:
        if self._is_in_place(operation, path):
            return path
        parent = os.path.dirname(path)
        if not S_ISDIR(mode_of(self.for_reading(parent))):
            raise _error(errno.ENOENT, path)
        _make_folders(self.files + parent)
        return self.files + path

    def _is_in_place(self, operation: Operation, path: str) -> bool:
        parent = os.path.dirname(path)
        if f"{path}/".startswith(self._unviewed) or parent in _DEVICE_FOLDERS:
            return True
        if self.for_reading(path) != path or self.for_reading(parent) != parent:
            return False
        return self._decide(operation, path) is not Decision.DIVERT

    def _is_from_peer(self, path: str) -> bool:
        """Return whether another rank may have written a file after the program has emptied its folder."""
        since_ns = self._peers_since_ns
        is_recent = since_ns is not None and self.for_reading(path) == path and lstat(path).st_ctime_ns > since_ns
        return is_recent and not self._is_in_place(Operation.REMOVE, path)

    def _is_removed(self, path: str) -> bool:
        try:
            return S_ISREG(lstat(self._removed + path).st_mode)
        except OSError as error:
            # A folder above the path was removed.
            return error.errno == errno.ENOTDIR


class _Entry:
    """An ``os.DirEntry`` in a folder that the view has changed."""

    def __init__(self, prefix: Any, folder: str, name: str) -> None:
        self._absolute = os.path.join(folder, name)
        self.name = os.fsencode(name) if isinstance(prefix, bytes) else name
        self.path = os.path.join(prefix, self.name)

    def __fspath__(self) -> Any:
        return self.path

    def inode(self) -> int:
        return os.lstat(self._absolute).st_ino

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return (follow_symlinks or not self.is_symlink()) and os.path.isdir(self._absolute)

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return (follow_symlinks or not self.is_symlink()) and os.path.isfile(self._absolute)

    def is_junction(self) -> bool:
        return False

    def is_symlink(self) -> bool:
        return os.path.islink(self._absolute)

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self._absolute, follow_symlinks=follow_symlinks)


class _Listing(chain[Any]):
    """An iterator that is also a context manager, as the result of ``os.scandir`` is."""

    def __enter__(self) -> _Listing:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    close = __exit__


def copy_file(source: str, target: str, publish: Callable[[str, str], None], follows: bool = False) -> None:
    """Copy a file or a link atomically, or a folder without its entries."""
    status = os.stat(source) if follows else lstat(source)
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


def _delete(path: str) -> None:
    if S_ISDIR(mode := mode_of(path)):
        call_unobserved(shutil.rmtree, path, ignore_errors=True)
    elif mode:
        unlink(path)


def _make_folders(path: str) -> None:
    if not mode_of(path):
        _make_folders(os.path.dirname(path))
        with suppress(FileExistsError):
            mkdir(path)


def mode_of(path: str) -> int:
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
