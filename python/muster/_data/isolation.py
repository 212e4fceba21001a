"""Keeps a forked process from taking or damaging the data of its parent, while it runs the same code."""

import builtins
import fcntl
import io
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import torch

_WRITING = os.O_WRONLY | os.O_RDWR
_STDERR = 2


class Isolation:
    """The restrictions on a forked process. Create this before the fork, and call :meth:`enter` in the child."""

    def __init__(self) -> None:
        # The first access that was refused. The stream may have caught that error.
        self.refused: str | None = None
        self._created: set[str] = set()
        # The position in each regular file that is open for reading.
        self._positions: dict[int, int] = {}
        for descriptor, mode in _open_descriptors():
            with suppress(OSError):
                if stat.S_ISREG(mode) and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY:
                    self._positions[descriptor] = os.lseek(descriptor, 0, os.SEEK_CUR)

    def enter(self, keep: int) -> None:
        """Isolate this process, except for the descriptor ``keep``."""
        # A fork has neither the parent's threads nor its GPU, for which a loader would pin memory.
        torch.set_num_threads(1)
        for module in filter(None, (torch.cuda, getattr(torch, "accelerator", None))):
            vars(module)["is_available"] = lambda: False
        self._replace_descriptors(keep)
        _discard_appends()
        sys.dont_write_bytecode = True
        sys.addaudithook(self._audit)

    def _replace_descriptors(self, keep: int) -> None:
        """Give this process its own position in the files that it may read, and disconnect it from all others."""
        descriptors = list(_open_descriptors())
        nothing = os.open(os.devnull, os.O_RDWR)
        for descriptor, mode in descriptors:
            if descriptor in self._positions and descriptor > _STDERR:
                own = os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY)
                os.lseek(own, self._positions[descriptor], os.SEEK_SET)
                os.dup2(own, descriptor)
                os.close(own)
            elif descriptor != keep and (descriptor <= _STDERR or not (stat.S_ISCHR(mode) or stat.S_ISDIR(mode))):
                os.dup2(nothing, descriptor)

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event not in ("open", "os.remove", "os.rename") or isinstance(arguments[0], int):
            return
        # These events start with a path. The arguments of `open` are a path, a mode and flags.
        path = os.fsdecode(arguments[0])
        flags = arguments[2] if event == "open" else _WRITING
        if flags & os.O_EXCL and not os.path.exists(path):
            self._created.add(path)
        is_harmless = path.startswith("/dev/") or path.endswith(".lock") or path in self._created
        if event == "os.rename" or (flags & _WRITING and not is_harmless):
            self._refuse(f"it would change {path}")
        if os.path.exists(path) and stat.S_ISFIFO(os.stat(path).st_mode):
            self._refuse(f"{path} is a pipe")

    def _refuse(self, reason: str) -> None:
        self.refused = self.refused or reason
        raise PermissionError(reason)


def _discard_appends() -> None:
    """Let the stream write its logs, to nowhere."""
    original = builtins.open

    def open_file(file: Any, mode: str = "r", *arguments: Any, **options: Any) -> Any:
        return original(os.devnull if "a" in mode else file, mode, *arguments, **options)

    vars(builtins)["open"] = vars(io)["open"] = open_file


def _open_descriptors() -> Iterator[tuple[int, int]]:
    """Yield each open file descriptor with its mode."""
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):
            yield descriptor, os.fstat(descriptor).st_mode
