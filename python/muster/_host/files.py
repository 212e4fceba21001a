"""Opens the anonymous files and pipes of a rank, also from a container. ``shared_files.rs`` has the rank's side."""

import errno
import os
import re
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager

from muster._plan import launch_plan


@contextmanager
def accessible_path(path: str) -> Iterator[str]:
    """Yield a path at which this process can open the file that the rank calls ``path``."""
    descriptor = _receive(path)
    if descriptor is None:
        yield path
        return
    try:
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)


def is_same_file(path: str, status: os.stat_result) -> bool:
    """Return whether ``path`` still leads to a file. A rank reuses the paths of files that it has closed."""
    try:
        with accessible_path(path) as accessible:
            return os.path.samestat(os.stat(accessible), status)
    except FileNotFoundError:
        return False


def _receive(path: str) -> int | None:
    """Ask the rank for a file that this process cannot reach through ``/proc``."""
    parts = re.fullmatch(r"/proc/\d+/fd/(\d+)", os.fspath(path))
    address = launch_plan().socket
    if not parts or not address or os.path.exists(path):
        return None
    with socket.socket(socket.AF_UNIX) as connection:
        connection.setblocking(True)
        try:
            connection.connect(f"\0{address}-files")
        except ConnectionRefusedError:
            # The rank has exited, so the caller finds no file.
            return None
        connection.sendall(struct.pack("<i", int(parts[1])))
        _, descriptors, _, _ = socket.recv_fds(connection, bufsize=1, maxfds=1)
    if not descriptors:
        raise FileNotFoundError(errno.ENOENT, "the rank has closed this file", path)
    return descriptors[0]
