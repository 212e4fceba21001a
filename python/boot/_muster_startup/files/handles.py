"""The files that set-up code leaves open for the training loop, such as logs."""

from __future__ import annotations

import fcntl
import gc
import io
import os
import sys
from contextlib import suppress
from itertools import count

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

    from .view import View

_MAP_SHARED_FIXED = 0x11


def open_for_writing() -> dict[int, str]:
    """Returns the path of each descriptor through which this process can write."""
    paths = {}
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):
            if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE:
                paths[descriptor] = os.readlink(f"/proc/self/fd/{descriptor}")
    return paths


def find_buffered_files(descriptors: set[int]) -> list[Any]:
    """Returns the file objects that keep a buffer for one of some descriptors."""
    compressed = getattr(sys.modules.get("gzip"), "GzipFile", None)
    kinds = set(map(id, (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, compressed)))
    found = []
    for file in [each for each in gc.get_objects() if id(type(each)) in kinds] if descriptors else ():
        with suppress(AttributeError, OSError, ValueError):
            found += [file] if file.fileno() in descriptors else []
    return found


def flush(files: Iterable[Any]) -> set[int]:
    """Flushes file objects. Returns the descriptors of the plain text files among them."""
    text_files = set()
    for file in files:
        with suppress(OSError, ValueError):
            file.flush()
            if type(getattr(getattr(file, "buffer", None), "raw", None)) is io.FileIO:
                text_files.add(file.fileno())
    return text_files


def continue_in_real_files(view: View, *, is_first: bool, has_steps: bool) -> list[str]:
    """Moves each handle on a diverted file to the real one. Returns a note for each stream that needs another name."""
    _reconnect_databases(view)
    diverted = {number: path for number, path in open_for_writing().items() if view.original_path(path) != path}
    text_files = flush(find_buffered_files(set(diverted)))
    mapped = {copy for copy in set(diverted.values()) if _remap(copy, view.original_path(copy))}
    notes = []
    for descriptor, copy in diverted.items():
        # The first rank may have deleted the real file.
        with suppress(OSError):
            if descriptor in text_files or copy in mapped:
                # A program may go back to the start of its file, which appending would prevent.
                path = view.original_path(copy)
                reopen(descriptor, path, os.path.getsize(path) if is_first else None)
            elif has_steps:
                notes += _continue_stream(descriptor, copy, view.original_path(copy), may_replace=is_first)
    return notes


def reopen(descriptor: int, path: str, position: int | None) -> None:
    """Makes a descriptor refer to another file. Without a position, it appends."""
    flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
    opened = os.open(path, flags | os.O_APPEND if position is None else flags)
    os.lseek(opened, position or 0, os.SEEK_END if position is None else os.SEEK_SET)
    os.dup2(opened, descriptor, inheritable=os.get_inheritable(descriptor))
    os.close(opened)


def _continue_stream(descriptor: int, copy: str, path: str, may_replace: bool) -> list[str]:
    import gzip
    import shutil
    import zlib

    stem, extension = os.path.splitext(path)
    sibling = next(name for number in count(1) if not os.path.lexists(name := f"{stem}.{number}{extension}"))
    if may_replace:
        os.rename(path, sibling)
    target = path if may_replace else sibling
    is_continued = False
    with open(target, "xb") as file, open(copy, "rb") as start:
        if may_replace:
            # A gzip file may have several members. The last one of a killed process lacks its end.
            with suppress(EOFError, gzip.BadGzipFile, zlib.error), gzip.open(sibling) as old:
                block = old.read1(1 << 16)
                with gzip.GzipFile("", "wb", fileobj=file) as new, suppress(EOFError):
                    while block:
                        new.write(block)
                        block = old.read1(1 << 16)
                is_continued = True
        offset = file.tell()
        shutil.copyfileobj(start, file)
    reopen(descriptor, target, offset + os.lseek(descriptor, 0, os.SEEK_CUR))
    if is_continued:
        os.remove(sibling)
        return []
    return [f"{path} cannot be continued, so its {'earlier' if may_replace else 'new'} contents are in {sibling}"]


def _remap(copy: str, path: str) -> bool:
    """Maps the real file wherever its copy is mapped, as by ``numpy.memmap``. Returns False if there is no such map."""
    import ctypes

    with open("/proc/self/maps", errors="surrogateescape") as maps:
        regions = [line.split() for line in maps if line.endswith(f" {copy}\n") and " rw-s " in line]
    if not regions or not os.path.isfile(path) or os.path.getsize(copy) != os.path.getsize(path):
        return False
    with open(path, "r+b") as file:
        for addresses, _, offset, *_ in regions:
            start, end = (int(address, base=16) for address in addresses.split("-"))
            region = (ctypes.c_void_p(start), ctypes.c_size_t(end - start))
            ctypes.CDLL(None).mmap(*region, 3, _MAP_SHARED_FIXED, file.fileno(), ctypes.c_long(int(offset, base=16)))
    return True


def _reconnect_databases(view: View) -> None:
    for connection in gc.get_objects() if view.connection_options else ():
        sqlite3 = sys.modules["sqlite3"]
        if id(connection) in view.connection_options and issubclass(type(connection), sqlite3.Connection):
            # The program may have closed the connection.
            with suppress(sqlite3.Error):
                path = view.original_path(os.fsdecode(connection.execute("pragma database_list").fetchone()[2]))
                settings = {name: getattr(connection, name) for name in ("isolation_level", "row_factory")}
                args, kwargs = view.connection_options[id(connection)]
                sqlite3.Connection.__init__(connection, path, *args, **kwargs)
                for name, value in settings.items():
                    setattr(connection, name, value)
