"""Folders in which a checkpoint is written before it gets its name. Several jobs may save to one parent folder."""

import fcntl
import os
import shutil
import socket
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from muster._plan import launch_plan


@contextmanager
def staging_folder(parent: Path, prefix: str) -> Iterator[Path]:
    """Yield a new folder in ``parent``, and delete it afterwards."""
    parent.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix=f"{prefix}{launch_plan().submission_id or ''}-", dir=parent))
    try:
        with open(folder / ".new-lock", "w") as lock:
            # Without the final name, as on a file system without locks, no other job deletes the folder.
            with suppress(OSError):
                fcntl.flock(lock, fcntl.LOCK_EX)
                os.rename(folder / ".new-lock", _lock_file(folder))
            yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def remove_abandoned(parent: Path, prefix: str) -> None:
    """Delete the staging folders of processes that have ended. Only the process that saves for its job calls this."""
    submission = launch_plan().submission_id
    for folder in list(parent.glob(f"{prefix}*")):
        is_of_predecessor = submission and folder.name.startswith(f"{prefix}{submission}-")
        if is_of_predecessor or _is_unlocked(folder):
            shutil.rmtree(folder, ignore_errors=True)


def _is_unlocked(folder: Path) -> bool:
    try:
        with open(_lock_file(folder), "r+") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def _lock_file(folder: Path) -> Path:
    # Some network file systems do not show a lock to other machines.
    return folder / f".lock-{socket.gethostname()}"
