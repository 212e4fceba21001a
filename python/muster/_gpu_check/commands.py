"""Runs the check's commands in a temporary folder, and keeps their output for the report."""

import os
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

PROGRAMS = Path(__file__).with_name("programs")

# A command that takes longer counts as hanging.
_TIMEOUT_S = 300
_STOP_TIMEOUT_S = 20


class CheckFailed(Exception):
    """A command has failed, or its result is wrong."""


def program(name: str, *arguments: str) -> list[str]:
    """Return the command of one of the check's programs."""
    return [sys.executable, str(PROGRAMS / f"{name}.py"), *arguments]


class Commands:
    """Runs commands one at a time. ``transcript`` collects each with its output."""

    def __init__(self, muster: str, folder: Path) -> None:
        self.folder = folder
        self.transcript: list[str] = []
        self._muster = muster
        self._environment = {"NCCL_DEBUG": "WARN", **_initial_environment(), "MUSTER_STATE": str(folder / "state")}

    def muster(self, *arguments: str, variables: Mapping[str, str] | None = None) -> str:
        return self.run([self._muster, *arguments], variables)

    def run(self, command: Sequence[str], variables: Mapping[str, str] | None = None) -> str:
        """Return a command's output. Raises ``CheckFailed`` unless it exits with 0 in time."""
        # A pipe would stay open in any process that a hanging command leaves behind.
        path = self.folder / "output"
        environment = {**self._environment, **(variables or {})}
        with path.open("wb") as file:
            process = subprocess.Popen(
                command, cwd=self.folder, env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        try:
            code = process.wait(_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise CheckFailed(f"a command did not end within {_TIMEOUT_S} s") from None
        finally:
            _stop(process)
            output = path.read_text(errors="replace")
            self.transcript.append(f"$ {shlex.join(command)}\n{output}")
        if code != 0:
            last_line = output.strip().rpartition("\n")[2]
            raise CheckFailed(f"a command exited with code {code}: {last_line}")
        return output


def _initial_environment() -> dict[str, str]:
    """Return the user's variables, without those that ``import muster`` has set. They would also apply to DDP."""
    entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
    pairs = (entry.partition("=") for entry in entries if entry)
    return {name: value for name, _, value in pairs}


def _stop(process: "subprocess.Popen[bytes]") -> None:
    process.terminate()
    try:
        process.wait(_STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
