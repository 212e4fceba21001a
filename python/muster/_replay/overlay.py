"""A copy-on-write view of the file system, so that a replayed program does not change its job's files."""

import builtins
import glob
import importlib
import io
import os
import pathlib
import shutil
import tempfile
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import wraps
from itertools import chain
from os import lstat, stat, unlink
from stat import S_ISDIR, S_ISREG
from typing import Any

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC


class Overlay:
    """Keeps each changed file under ``root``, at its absolute path. The ``writable`` folders are left alone."""

    def __init__(self, root: str, writable: Iterable[str]) -> None:
        self._root = root
        self._exempt = tuple(os.path.join(os.path.abspath(path), "") for path in (root, "/proc", *writable))
        # The original paths that the program has removed, each with a trailing slash.
        self._removed: tuple[str, ...] = ()
        self._open, self._rename, self._scandir = io.open, os.replace, os.scandir

    def install(self) -> None:
        """Patch Python's file functions, and the native ones that commonly write a run's outputs."""
        for name in ("stat", "lstat", "access", "readlink", "chdir", "listxattr"):
            _redirect(os, name, self._for_reading)
        for name in ("chmod", "chown", "utime", "truncate", "setxattr"):
            _redirect(os, name, self._for_writing)
        for name in ("remove", "unlink", "rmdir"):
            _redirect(os, name, self._for_removing)
        _redirect(os, "mkdir", self._for_creating)
        _redirect(os, "symlink", self._for_creating, position=1, keyword="dst")
        _redirect(os, "open", self._for_flags)
        _redirect(io, "open", self._for_mode, keyword="file")
        builtins.open = io.open
        vars(os).update(rename=self._move, replace=self._move, scandir=self._scan, listdir=self._list)
        # `tempfile`, and `pathlib` in Python 3.10 and 3.13, have their own references to these functions.
        for method in vars(vars(tempfile)["_TemporaryFileCloser"]).values():
            if defaults := getattr(method, "__defaults__", None):
                method.__defaults__ = tuple(os.unlink if value is unlink else value for value in defaults)
        if getattr(vars(glob).get("_StringGlobber"), "scandir", None) is self._scandir:
            vars(glob)["_StringGlobber"].scandir = self._scan
        accessor = getattr(pathlib, "_normal_accessor", None)
        for name in set(dir(accessor)) & set(os.__all__):
            setattr(accessor, name, getattr(io if name == "open" else os, name))
        for module, name, choose, position, keyword in (
            ("torch.serialization", "_open_zipfile_writer", self._for_replacing, 0, "name_or_buffer"),
            ("safetensors.torch", "serialize_file", self._for_replacing, 1, "filename"),
            ("safetensors.torch", "safe_open", self._for_reading, 0, "filename"),
            ("sqlite3", "connect", self._for_database, 0, "database"),
            ("sqlite3.dbapi2", "connect", self._for_database, 0, "database"),
        ):
            with suppress(ImportError, AttributeError):
                _redirect(importlib.import_module(module), name, choose, position, keyword)

    def _is_exempt(self, path: str) -> bool:
        return f"{path}/".startswith(self._exempt) or os.path.dirname(path) in ("/dev", "/dev/fd", "/dev/shm")

    def _for_reading(self, path: str, *_: Any, **__: Any) -> str:
        if self._is_exempt(path):
            return path
        copy = self._root + path
        is_changed = (mode := _mode(copy, lstat)) and not (S_ISDIR(mode) and _mode(path))
        return copy if is_changed or f"{path}/".startswith(self._removed) else path

    def _for_replacing(self, path: str, *_: Any, **__: Any) -> str:
        if self._is_exempt(path):
            return path
        os.makedirs(self._root + os.path.dirname(path), exist_ok=True)
        return self._root + path

    def _for_writing(self, path: str, *_: Any, **__: Any) -> str:
        source, copy = self._for_reading(path), self._for_replacing(path)
        if source != copy and S_ISDIR(_mode(source)):
            os.makedirs(copy, exist_ok=True)
        elif source != copy and S_ISREG(_mode(source)):
            with self._open(source, "rb") as original, self._open(copy, "wb") as file:
                shutil.copyfileobj(original, file)
        return copy

    def _for_creating(self, path: str, *_: Any, **__: Any) -> str:
        # Creating an existing path fails, as it should.
        existing = self._for_reading(path)
        return existing if _mode(existing, lstat) else self._for_replacing(path)

    def _for_removing(self, path: str, *_: Any, **__: Any) -> str:
        """Hide the original, and return an empty substitute that the caller can remove."""
        source, copy = self._for_reading(path), self._for_replacing(path)
        if source != copy and S_ISDIR(lstat(source).st_mode):
            shutil.rmtree(copy, ignore_errors=True)
            os.mkdir(copy)
        elif source != copy:
            self._open(copy, "wb").close()
        self._hide(path)
        return copy

    def _for_flags(self, path: str, flags: int, *_: Any, **__: Any) -> str:
        return self._for_writing(path) if flags & _WRITE_FLAGS else self._for_reading(path)

    def _for_mode(self, path: str, mode: str = "r", *_: Any, **__: Any) -> str:
        if "w" in mode:
            return self._for_replacing(path)
        return self._for_writing(path) if set(mode) & set("ax+") else self._for_reading(path)

    def _for_database(self, path: str, *_: Any, uri: bool = False, **__: Any) -> str:
        return path if uri or path.endswith("/:memory:") else self._for_writing(path)

    def _move(self, src: Any, dst: Any, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None) -> None:
        source, target = _absolute(src, src_dir_fd), _absolute(dst, dst_dir_fd)
        for folder, _, names in os.walk(source):
            for name in ("", *names):
                self._for_writing(os.path.normpath(os.path.join(folder, name)))
        self._rename(self._for_writing(source), self._for_replacing(target))
        self._hide(source)
        self._hide(target)

    def _scan(self, path: Any = None) -> Any:
        """List a folder's originals and copies, in the order of the originals."""
        folder = _absolute(".", path) if isinstance(path, int) else _absolute(path or ".", None)
        if self._is_exempt(folder) or (self._for_reading(folder) == folder and not _mode(self._root + folder)):
            return self._scandir(path)
        os.stat(folder)
        originals = self._scandir(path) if self._for_reading(folder) == folder else ()
        entries: dict[str, Any] = {
            entry.name: entry for entry in originals if not f"{folder}/{entry.name!s}/".startswith(self._removed)
        }
        for entry in self._scandir(self._root + folder):
            if not (entry.is_dir() and entry.name in entries):
                entries[entry.name] = _Entry(entry, "" if isinstance(path, int) else os.fsdecode(path or "."))
        return _Listing(entries.values())

    def _list(self, path: Any = None) -> list[str]:
        return [entry.name for entry in self._scan(path)]

    def _hide(self, path: str) -> None:
        if not self._is_exempt(path) and _mode(path, lstat):
            self._removed += (f"{path}/",)


class _Entry:
    """The ``os.DirEntry`` of a copy, with the path of its original."""

    def __init__(self, entry: os.DirEntry[str], folder: str) -> None:
        self._entry, self.path = entry, os.path.join(folder, entry.name)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)

    def __fspath__(self) -> str:
        return self.path


class _Listing(chain[Any]):
    """An iterator that is also a context manager, as the result of ``os.scandir`` is."""

    def __enter__(self) -> "_Listing":
        return self

    def __exit__(self, *_: object) -> None:
        pass

    close = __exit__


def _redirect(module: Any, name: str, choose: Callable[..., str], position: int = 0, keyword: str = "path") -> None:
    """Make a function use the path that ``choose`` returns for its path argument and the arguments after it."""
    original = getattr(module, name)

    @wraps(original, updated=())
    def redirected(*args: Any, **kwargs: Any) -> Any:
        if len(args) == position and keyword in kwargs:
            args = (*args, kwargs.pop(keyword))
        if len(args) > position and isinstance(args[position], str | bytes | os.PathLike) and args[position]:
            path, rest = _absolute(args[position], kwargs.get("dir_fd")), args[position + 1 :]
            if (chosen := choose(path, *rest, **kwargs)) != path:
                args = (*args[:position], chosen, *rest)
        return original(*args, **kwargs)

    setattr(module, name, redirected)


def _absolute(path: Any, dir_fd: int | None) -> str:
    folder = "" if dir_fd is None else os.readlink(f"/proc/self/fd/{dir_fd}")
    return os.path.abspath(os.path.join(folder, os.fsdecode(path)))


def _mode(path: str, read: Callable[[str], os.stat_result] = stat) -> int:
    """Return the type and permissions of a real file, or 0 if there is none."""
    try:
        return read(path).st_mode
    except OSError:
        return 0
