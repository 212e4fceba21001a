"""Drops the output for which the rank's log has no room, so that a ``print`` on a full disk does not fail the job."""

import errno
import io
import os
import sys


def install() -> None:
    """Changes the unbuffered standard streams, if both lead to one file, as they do to the log."""
    try:
        if not os.path.sameopenfile(1, 2):
            return
    except OSError:
        return
    for stream in (sys.__stdout__, sys.__stderr__):
        file = getattr(stream, "buffer", None)
        if isinstance(file, io.FileIO):
            _ignore_full_disk(file)


def _ignore_full_disk(file: io.FileIO) -> None:
    write = file.write

    def write_or_drop(data: bytes) -> int:
        try:
            return write(data)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            return len(data)

    vars(file)["write"] = write_or_drop
