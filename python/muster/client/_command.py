"""Finds the ``muster`` command, runs it as a child process, and turns its failures into exceptions."""

import contextlib
import json
import logging
import math
import os
import re
import selectors
import shutil
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import IO

from muster._types import JsonObject
from muster.client._errors import (
    BinaryNotFoundError,
    ClusterUnreachableError,
    InvalidRequestError,
    JobNotFoundError,
    MusterError,
)

_EXIT_BAD_INPUT = 2
_READ_BYTES = 1 << 16
# A timeout of more than 24 days overflows the system call, and so `Popen.communicate` too.
_MAX_SELECT_S = 86_400

# These failures share an exit code with invalid input, so only their messages tell them apart.
_UNREACHABLE = re.compile(r"the coordinator at \S+ did not respond|no coordinator responded|no cluster of yours")
_UNKNOWN_JOB = re.compile(r"no job named ")

_logger = logging.getLogger("muster.client")


def find_binary(binary: str | os.PathLike[str] | None) -> str:
    """Return the absolute path of ``binary``, or else of the command that was installed with this package."""
    if binary is not None:
        found = shutil.which(os.fspath(binary))
        problem = f"{os.fspath(binary)!r} is not an executable file; pass the path of the muster command"
    else:
        # A notebook kernel or a service often runs without its environment's scripts folder on the PATH.
        scripts = [sysconfig.get_path("scripts"), sysconfig.get_path("scripts", sysconfig.get_preferred_scheme("user"))]
        found = shutil.which("muster", path=os.pathsep.join(scripts)) or shutil.which("muster")
        problem = (
            f"the muster command is not in {scripts[0]} or on the PATH; install the muster-train wheel, or pass"
            " Client(binary=...)"
        )
    if found is None:
        raise BinaryNotFoundError(problem)
    return os.path.abspath(found)


class Command:
    """A running command that prints one JSON object per line."""

    def __init__(self, process: subprocess.Popen[bytes], stderr: IO[bytes]) -> None:
        self._process = process
        self._stderr = stderr
        self._partial_line = b""

    def fileno(self) -> int:
        assert self._process.stdout is not None
        return self._process.stdout.fileno()

    def read(self) -> list[JsonObject] | None:
        """Wait for output and return the lines that it completes, or ``None`` at the end of the output."""
        chunk = os.read(self.fileno(), _READ_BYTES)
        if not chunk:
            return None
        *lines, self._partial_line = (self._partial_line + chunk).split(b"\n")
        return [self._parse(line) for line in lines]

    def read_all(self, timeout_s: float = math.inf) -> list[JsonObject]:
        """Return the rest of the output. Raises ``TimeoutError`` if it does not end in time."""
        deadline = time.monotonic() + timeout_s
        lines: list[JsonObject] = []
        with selectors.DefaultSelector() as selector:
            selector.register(self, selectors.EVENT_READ)
            while (remaining_s := deadline - time.monotonic()) > 0:
                if selector.select(min(remaining_s, _MAX_SELECT_S)):
                    if (new := self.read()) is None:
                        return lines
                    lines += new
        raise TimeoutError

    def check(self) -> None:
        """Wait for the command to exit, and raise its error if it failed. Log its other messages."""
        code = self._process.wait()
        self._stderr.seek(0)
        lines = self._stderr.read().decode(errors="replace").splitlines()
        errors = [line.removeprefix("error: ") for line in lines if line.startswith("error: ")]
        notices = [line for line in lines if line and not line.startswith("error: ")]
        for line in notices:
            _logger.log(logging.WARNING if line.startswith("warning: ") else logging.INFO, "%s", line)
        if code == 0:
            return
        if not errors:
            ending = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            raise MusterError("\n".join([f"the muster command {ending}", *notices]))
        message = "\n".join(errors)
        if _UNREACHABLE.match(message):
            raise ClusterUnreachableError(message)
        if _UNKNOWN_JOB.match(message):
            raise JobNotFoundError(message)
        raise InvalidRequestError(message) if code == _EXIT_BAD_INPUT else MusterError(message)

    @staticmethod
    def _parse(line: bytes) -> JsonObject:
        with contextlib.suppress(ValueError):
            if isinstance(value := json.loads(line), dict):
                return value
        raise MusterError(f"the muster command printed {line[:200]!r}; expected a JSON object")


@contextlib.contextmanager
def start(arguments: Sequence[str], environment: Mapping[str, str]) -> Iterator[Command]:
    """Start a command. It is killed and reaped when the block ends, for any reason."""
    # Unlike a pipe, a file cannot fill up and block the command.
    with tempfile.TemporaryFile() as stderr:
        try:
            process = subprocess.Popen(
                arguments, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=stderr, env=environment
            )
        except ValueError as error:
            raise InvalidRequestError(f"an argument cannot be passed to the muster command: {error}") from error
        except OSError as error:
            kind = BinaryNotFoundError if isinstance(error, FileNotFoundError | PermissionError) else MusterError
            raise kind(f"cannot run {arguments[0]}: {error.strerror}") from error
        with process:
            try:
                yield Command(process, stderr)
            finally:
                process.kill()
                process.wait()
