"""Makes Python's file functions, and the native ones that commonly write a run's outputs, use a ``View``."""

from __future__ import annotations

import builtins
import glob
import io
import os
import pathlib
import tempfile
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any

from ..patches import Substitute, patch, wrap
from .view import View

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_PATH_TYPES = (str, bytes, os.PathLike)

# One of the view's methods, such as `for_reading`.
Access = Callable[[View, str], str]


def redirect(view: View) -> None:
    """Patch the functions."""
    reads = partial(_redirected, view, lambda *_, **__: View.for_reading)
    writes = partial(_redirected, view, lambda *_, **__: View.for_writing)
    replaces = partial(_redirected, view, lambda *_, **__: View.for_replacing)
    creates = partial(_redirected, view, lambda *_, **__: View.for_creating)
    _patch_standard_library(
        {
            **dict.fromkeys(("stat", "access", "chdir", "listxattr", "getxattr", "statvfs"), reads()),
            **dict.fromkeys(("lstat", "readlink"), reads(follows=False)),
            **dict.fromkeys(("chmod", "chown", "utime", "truncate", "setxattr", "removexattr"), writes()),
            **dict.fromkeys(("mkdir", "mkfifo"), creates()),
            **dict.fromkeys(("remove", "unlink"), partial(_remove, view, False)),
            **dict.fromkeys(("rename", "replace"), partial(_move, view)),
            "rmdir": partial(_remove, view, True),
            "symlink": creates(position=1, keyword="dst"),
            "link": partial(_link, view),
            "open": _redirected(view, _access_of_flags),
            "scandir": partial(_scan, view),
            "listdir": partial(_list, view),
            "getcwd": lambda original: view.original_path(original()),
        },
        _redirected(view, _access_of_mode, keyword="file"),
    )
    patch("sqlite3", {"connect": _redirected(view, _access_of_database, keyword="database")})
    patch("torch.serialization", {"_open_zipfile_writer": replaces(), "load": reads(keyword="f")})
    patch("safetensors", {"serialize_file": replaces(1, "filename"), "safe_open": reads(keyword="filename")})
    patch("tokenizers", {"Tokenizer.save": replaces(position=1), "Tokenizer.from_file": reads()})
    patch("pyarrow", {"memory_map": _redirected(view, _access_of_mode)})


def _patch_standard_library(substitutes: dict[str, Substitute], open_substitute: Substitute) -> None:
    originals = dict(vars(os))
    for name, substitute in substitutes.items():
        wrapper = wrap(originals[name], substitute)
        # Pickle finds a function by its module and name.
        wrapper.__module__ = "os"
        setattr(os, name, wrapper)
        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
            if originals[name] in functions:
                functions.add(wrapper)
    builtins.open = io.open = wrap(io.open, open_substitute)
    io.open.__module__ = "io"
    # `tempfile`, and `pathlib` in Python 3.10 and 3.13, have their own references to these functions.
    for method in vars(vars(tempfile)["_TemporaryFileCloser"]).values():
        if defaults := getattr(method, "__defaults__", None):
            method.__defaults__ = tuple(os.unlink if value is originals["unlink"] else value for value in defaults)
    for holder in (vars(glob).get("_StringGlobber"), getattr(pathlib, "_NormalAccessor", None)):
        for name in set(dir(holder)) & set(substitutes):
            if getattr(holder, name) is originals[name]:
                setattr(holder, name, staticmethod(getattr(os, name)))
            elif getattr(holder, name) is io.open.__wrapped__:
                setattr(holder, name, staticmethod(io.open))


def _redirected(
    view: View, choose: Callable[..., Access | None], position: int = 0, keyword: str = "path", follows: bool = True
) -> Substitute:
    """Return a substitute that maps one path argument. ``choose`` receives the arguments from that one on."""

    def call(original: Any, /, *args: Any, **kwargs: Any) -> Any:
        if len(args) == position and keyword in kwargs:
            args = (*args, kwargs.pop(keyword))
        if len(args) <= position or not isinstance(args[position], _PATH_TYPES):
            return original(*args, **kwargs)
        name = os.fsdecode(args[position])
        access = choose(name, *args[position + 1 :], **kwargs)
        if not name or access is None or (access is View.for_reading and view.is_unchanged()):
            return original(*args, **kwargs)
        is_followed = follows and access is not View.for_creating and kwargs.get("follow_symlinks", True)
        path = view.resolve(name, kwargs.get("dir_fd"), is_followed)
        real = access(view, path)
        # The program's own path may lead through a link or a folder that exists only in the view.
        if real != path or (name != path and not view.is_unchanged()):
            args = (*args[:position], real, *args[position + 1 :])
        return original(*args, **kwargs)

    return call


def _access_of_flags(_path: str, /, flags: int = 0, *_: Any, **__: Any) -> Access:
    if flags & os.O_EXCL and flags & os.O_CREAT:
        return View.for_creating
    return View.for_writing if flags & _WRITE_FLAGS else View.for_reading


def _access_of_mode(_path: str, /, mode: str = "r", *_: Any, opener: Any = None, **__: Any) -> Access | None:
    # An opener interprets the path itself, and calls `os.open`.
    if opener:
        return None
    if "w" in mode:
        return View.for_replacing
    if "x" in mode:
        return View.for_creating
    return View.for_writing if set(mode) & set("a+") else View.for_reading


def _access_of_database(name: str, /, *_: Any, **__: Any) -> Access | None:
    return None if name == ":memory:" or name.startswith("file:") else View.for_writing


def _resolve_entry(view: View, path: Any, dir_fd: int | None) -> str:
    if not (name := os.fsdecode(path)):
        raise FileNotFoundError("the path is empty")
    return view.resolve(name, dir_fd, follows=False)


def _remove(view: View, is_folder: bool, _: Any, path: Any, *, dir_fd: int | None = None) -> None:
    view.remove(_resolve_entry(view, path, dir_fd), is_folder)


def _move(view: View, _: Any, src: Any, dst: Any, *, src_dir_fd: Any = None, dst_dir_fd: Any = None) -> None:
    view.move(_resolve_entry(view, src, src_dir_fd), _resolve_entry(view, dst, dst_dir_fd))


def _link(view: View, original: Any, src: Any, dst: Any, **options: Any) -> None:
    source = view.for_writing(_resolve_entry(view, src, options.pop("src_dir_fd", None)))
    original(source, view.for_creating(_resolve_entry(view, dst, options.pop("dst_dir_fd", None))), **options)


def _changed_folder(view: View, path: Any) -> str | None:
    """Return the folder that ``os.scandir`` is asked for, or None if the original function lists it correctly."""
    if view.is_unchanged() or path == "":
        return None
    if isinstance(path, int):
        folder = view.resolve(".", dir_fd=path)
        return folder if view.has_changed_entries(folder) else None
    folder = view.resolve(os.fsdecode(path or "."))
    return folder if view.has_changed_entries(folder) or folder != os.path.abspath(path or ".") else None


def _scan(view: View, original: Any, path: Any = None) -> Any:
    if (folder := _changed_folder(view, path)) is None:
        return original(path)
    prefix = "" if isinstance(path, int) else os.fspath(path or ".")
    return _Listing([_Entry(entry, prefix, folder) for entry in view.entries(folder).values()])


def _list(view: View, original: Any, path: Any = None) -> Any:
    if _changed_folder(view, path) is None:
        return original(path)
    return [entry.name for entry in _scan(view, None, path)]


class _Entry:
    """An ``os.DirEntry`` with the path under which the program knows it."""

    def __init__(self, entry: os.DirEntry[str], prefix: Any, folder: str) -> None:
        self._entry = entry
        self._absolute = os.path.join(folder, entry.name)
        self.name = os.fsencode(entry.name) if isinstance(prefix, bytes) else entry.name
        self.path = os.path.join(prefix, self.name)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._entry, name)

    def __fspath__(self) -> Any:
        return self.path

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        if follow_symlinks and self._entry.is_symlink():
            return os.path.isdir(self._absolute)
        return self._entry.is_dir(follow_symlinks=False)

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        if follow_symlinks and self._entry.is_symlink():
            return os.path.isfile(self._absolute)
        return self._entry.is_file(follow_symlinks=False)

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self._absolute, follow_symlinks=follow_symlinks)


class _Listing(chain[Any]):
    """An iterator that is also a context manager, as the result of ``os.scandir`` is."""

    def __enter__(self) -> _Listing:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    close = __exit__
