"""Enters pdb in the user's own code, on the terminal of ``muster replay``."""

import inspect
import os
import pdb
import signal
import socket
import sys
import traceback
from datetime import timedelta
from pathlib import Path
from types import FrameType
from typing import Any

from muster import _origin as origin
from muster._internals import distributed

_NO_TIMEOUT = timedelta(days=20)


class _Debugger(pdb.Pdb):
    def __init__(self, folder: Path) -> None:
        super().__init__(skip=["muster.*"])
        self._folder = folder

    def set_quit(self) -> None:
        """Exit at once. An exception would run the program's handlers, which may save or publish its model."""
        sys.stdout.flush()
        (self._folder / "quit").touch()
        os._exit(1)


def stop_in_user_code(folder: Path, header: str) -> None:
    """Stop at the next line outside the libraries. If there is none before the model's ``forward``, stop there."""

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        file = frame.f_code.co_filename
        is_library = file.startswith("<") or origin.of_file(file) != origin.USER
        if is_library and frame.f_code.co_name != "forward":
            return None
        if event != "line":
            return trace
        _take_terminal(folder)
        print(header)
        debugger = _Debugger(folder)
        debugger.set_trace(frame)
        return debugger.trace_dispatch(frame, event, argument)

    for caller, _ in traceback.walk_stack(sys._getframe()):
        caller.f_trace = trace
    sys.settrace(trace)


def disable_collective_timeouts() -> None:
    """Make the other members of a replica group wait for the one that is being debugged."""
    patch = distributed.group_creation_patch()
    create = patch.current()

    def create_without_timeout(*args: Any, **kwargs: Any) -> Any:
        call = inspect.signature(create).bind(*args, **kwargs)
        call.arguments["timeout"] = _NO_TIMEOUT
        call.arguments["store"].set_timeout(_NO_TIMEOUT)
        return create(*call.args, **call.kwargs)

    patch.install(create_without_timeout)


def _take_terminal(folder: Path) -> None:
    """Replace the standard streams with those of the command, which also forwards Ctrl-C."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(folder / "terminal"))
        _, descriptors, _, _ = socket.recv_fds(connection, 1, 3)
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    # The program may have redirected its output to a log.
    sys.stdin = sys.__stdin__
    sys.stdout = sys.__stdout__
    signal.signal(signal.SIGINT, signal.default_int_handler)
