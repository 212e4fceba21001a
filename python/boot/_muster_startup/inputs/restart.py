"""Protects a job's files from the set-up code of a process that starts after the job has trained.

That code often empties the output folder, or opens its logs for writing. The job's first start has already done so.
"""

import errno
import os
import re
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import chain
from typing import Any

from .. import exits
from ..patches import patch, replace_function, replace_open
from ..unobserved import call_unobserved, is_unobserved
from .journal import START, Journal
from .places import Places, resolve
from .results import ScratchFolder

_PATH_TYPES = (str, bytes, os.PathLike)

# A shell command with one of these words may delete files. Its effect is measured.
_DELETING_COMMAND = re.compile(r"\b(rm|mv|find)\b")
_MAX_HELD_FILES = 256

# CLOCK_REALTIME_COARSE, from which Linux takes the times of files. It lags behind the ordinary clock.
_CLOCK_OF_FILES = 5


class EarlierFiles:
    """Skips the deletion of the job's files, and discards what would replace those that training has written."""

    def __init__(self, journal: Journal, places: Places) -> None:
        self._journal = journal
        self._places = places
        self._is_active = True
        self._started_ns = time.clock_gettime_ns(_CLOCK_OF_FILES)
        self._scratch = ScratchFolder()
        # The files that this process has written itself.
        self._own: set[str] = set()
        # The files and folders that the program believes it has deleted.
        self._deleted: dict[str, None] = {}
        # The open files whose writes are discarded, by the path of the real file.
        self._diverted: dict[str, Any] = {}
        # The result of `_training_folders`, and the number of files that it covers.
        self._folders: set[str] = set()
        self._num_seen = 0
        replace_open(self._open)
        for name in ("rename", "replace"):
            replace_function(os, name, self._move)
        for name in ("remove", "unlink"):
            replace_function(os, name, self._remove)
        replace_function(os, "rmdir", self._remove_folder)
        replace_function(os, "mkdir", self._create_folder)
        replace_function(os, "system", self._run_command)
        patch("shutil", {"move": self._move_into})
        patch("subprocess", {"call": self._run_command, "run": self._run_command})

    def destination(self, path: Any) -> Any:
        """Returns the path to which a write goes that replaces a file."""
        if not self._applies(path):
            return path
        absolute = resolve(path, None)
        return self._scratch.path_for(absolute) if self._is_from_training(absolute) else path

    def add_own(self, path: str) -> None:
        """Records a file that this process creates or replaces."""
        if self._is_active:
            self._own.add(os.path.abspath(path))

    def finish(self) -> "list[str]":
        """Ends the protection. Returns the names of the files that the program has tried to delete."""
        self._is_active = False
        for path, file in self._diverted.items():
            # The program may have closed it, or the first rank may have deleted the real file.
            with suppress(OSError, ValueError):
                _continue_in(path, file)
        self._diverted = {}
        kept = (path for path in self._deleted if os.path.isfile(path) and path not in self._own)
        return [self._places.name_of(path) or path for path in kept]

    def _applies(self, path: Any) -> bool:
        if not self._is_active or is_unobserved() or not isinstance(path, _PATH_TYPES):
            return False
        # A launcher never begins to train, and may clean up after its child.
        return not _is_called_by_muster() and not exits.is_launcher()

    def _phase_of(self, path: str) -> "str | None":
        call_unobserved(self._journal.refresh_all)
        return self._journal.written.get(self._places.name_of(path) or "")

    def _is_from_training(self, path: str) -> bool:
        return os.path.isfile(path) and self._phase_of(path) not in (None, START)

    def _is_kept(self, path: str) -> bool:
        """Returns whether an existing file must survive its deletion."""
        name = self._places.name_of(path)
        if name is None or not os.path.isfile(path) or os.path.islink(path):
            return False
        status = os.stat(path)
        phase = self._phase_of(path)
        if path in self._own and phase in (None, START):
            return False
        if phase is None:
            # Native code has written it, possibly in this process. An empty file may be a stale lock.
            is_earlier = status.st_ctime_ns < self._started_ns and status.st_size > 0
            return is_earlier and not self._training_folders().isdisjoint(_nearest_folders(name))
        # The set-up code of an earlier submission may have had other arguments. This one writes such a file again.
        return phase != START or (name in self._journal.written_now and status.st_size > 0)

    def _training_folders(self) -> "set[str]":
        """Returns the folders in or directly below which training has written."""
        written = self._journal.written
        if self._num_seen != len(written):
            self._num_seen = len(written)
            names = (name for name, phase in written.items() if phase != START)
            self._folders = {folder for name in names for folder in _nearest_folders(name)}
        return self._folders

    def _has_kept_files(self, folder: str) -> bool:
        name = self._places.name_of(folder)
        call_unobserved(self._journal.refresh_all)
        names = (each for each in self._journal.written if name and each.startswith(f"{name}/"))
        return any(self._is_kept(self._places.path_of(each)) for each in names)

    def _open(self, original: Callable[..., Any], /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        is_writing = "w" in mode or "x" in mode
        if not (is_writing or self._diverted) or not self._applies(file):
            return original(file, mode, *args, **kwargs)
        path = resolve(file, None)
        if not is_writing:
            # The program reads back what it has written.
            source = self._scratch.path_for(path) if path in self._diverted else file
            return original(source, mode, *args, **kwargs)
        if "x" in mode:
            if path not in self._deleted and os.path.lexists(path):
                return original(file, mode, *args, **kwargs)
            mode = mode.replace("x", "w") if path in self._deleted else mode
        destination = self.destination(file)
        opened = original(destination, mode, *args, **kwargs)
        if destination is not file:
            self._diverted[path] = opened
        return opened

    def _move(self, original: Callable[..., Any], /, src: Any, dst: Any, **kwargs: Any) -> None:
        if not self._applies(src):
            original(src, dst, **kwargs)
            return
        source = resolve(src, kwargs.get("src_dir_fd"))
        destination = resolve(dst, kwargs.get("dst_dir_fd"))
        if self._is_from_training(source) or (os.path.isdir(source) and self._has_kept_files(source)):
            self._deleted[source] = None
        elif self._is_from_training(destination):
            call_unobserved(os.remove, source)
        elif destination in self._deleted and os.path.isdir(source) and os.path.isdir(destination):
            for name in os.listdir(source):
                os.replace(os.path.join(source, name), os.path.join(destination, name))
            call_unobserved(os.rmdir, source)
        else:
            original(src, dst, **kwargs)

    def _move_into(self, original: Callable[..., Any], /, src: Any, dst: Any, *args: Any, **kwargs: Any) -> Any:
        """Keeps ``shutil.move`` from moving a folder into one that the program believes it has deleted."""
        if self._applies(dst) and resolve(dst, None) in self._deleted and os.path.isdir(src):
            os.replace(src, dst)
            return dst
        return original(src, dst, *args, **kwargs)

    def _remove(self, original: Callable[..., Any], /, path: Any, *, dir_fd: "int | None" = None) -> None:
        if self._applies(path) and self._is_kept(absolute := resolve(path, dir_fd)):
            self._deleted[absolute] = None
        else:
            original(path, dir_fd=dir_fd)

    def _remove_folder(self, original: Callable[..., Any], /, path: Any, *, dir_fd: "int | None" = None) -> None:
        if not self._applies(path):
            original(path, dir_fd=dir_fd)
            return
        absolute = resolve(path, dir_fd)
        # Another rank may be about to write into an empty folder.
        is_earlier = os.lstat(absolute).st_ctime_ns < self._started_ns and self._places.name_of(absolute) is not None
        has_only_deleted = all(os.path.join(absolute, name) in self._deleted for name in os.listdir(absolute))
        if has_only_deleted and (is_earlier or os.listdir(absolute)):
            self._deleted[absolute] = None
            return
        try:
            original(path, dir_fd=dir_fd)
        except OSError as error:
            # Another rank has written into it since the program listed it.
            if error.errno != errno.ENOTEMPTY or not self._has_kept_files(absolute):
                raise
            self._deleted[absolute] = None

    def _create_folder(self, original: Callable[..., Any], /, path: Any, *args: Any, **kwargs: Any) -> None:
        try:
            original(path, *args, **kwargs)
        except FileExistsError:
            absolute = resolve(path, kwargs.get("dir_fd"))
            if not self._applies(path) or not (absolute in self._deleted or self._has_kept_files(absolute)):
                raise

    def _run_command(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Puts back the files of training that a command such as ``rm -r`` deletes."""
        command = str(args[0] if args else kwargs.get("args"))
        if not (_DELETING_COMMAND.search(command) and self._applies(command)):
            return original(*args, **kwargs)
        with ExitStack() as stack:
            held = call_unobserved(self._hold_files, stack)
            try:
                return original(*args, **kwargs)
            finally:
                # The command may have run the training itself.
                if not exits.is_launcher():
                    call_unobserved(self._put_back, held)

    def _hold_files(self, stack: ExitStack) -> "dict[str, Any]":
        self._journal.refresh_all()
        # The latest files matter most. Native code may have written further ones beside them.
        recorded = [self._places.path_of(name) for name in reversed(self._journal.written)]
        folders = [folder for folder in dict.fromkeys(map(os.path.dirname, recorded)) if os.path.isdir(folder)]
        neighbors = (os.path.join(folder, name) for folder in folders for name in os.listdir(folder))
        held: dict[str, Any] = {}
        for path in chain(recorded, neighbors):
            if len(held) == _MAX_HELD_FILES:
                break
            with suppress(OSError):
                if path not in held and os.path.isfile(path) and self._is_kept(path):
                    held[path] = stack.enter_context(open(path, "rb"))  # noqa: SIM115
        return held

    def _put_back(self, held: "dict[str, Any]") -> None:
        import shutil

        for path, file in held.items():
            if os.path.lexists(path):
                continue
            os.makedirs(os.path.dirname(path), exist_ok=True)
            partial = f"{path}.{os.getpid()}"
            with open(partial, "wb") as copy:
                shutil.copyfileobj(file, copy)
            os.replace(partial, path)
            self._deleted[path] = None


def _nearest_folders(name: str) -> "list[str]":
    """Returns a file's folder and the one above it. The program's own folder does not count."""
    folder = os.path.dirname(name)
    return [each for each in (folder, os.path.dirname(folder)) if each not in ("", "/")]


def _continue_in(path: str, file: Any) -> None:
    """Makes a file that the program keeps open, such as a log, append to the real one from now on."""
    file.flush()
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND)
    os.dup2(descriptor, file.fileno(), inheritable=False)
    os.close(descriptor)


def _is_called_by_muster() -> bool:
    """Returns whether the nearest caller outside the standard library is Muster's package, which knows its files."""
    standard = getattr(sys, "stdlib_module_names", ())
    frame: Any = sys._getframe()
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in standard and package not in ("_muster_startup", "fsspec"):
            return package == "muster"
        frame = frame.f_back
    return False
