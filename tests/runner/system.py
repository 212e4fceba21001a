"""The runner's folders, and how it runs other programs."""

import fcntl
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
NUM_CORES = len(os.sched_getaffinity(0))


class Failure(Exception):
    """A failed test run, check or installation. The message is for the person who started it."""


def run(*command: str | Path, variables: Mapping[str, str] | None = None, folder: Path = ROOT) -> None:
    """Run a command with additional environment variables."""
    _run(command, variables or {}, folder, stdout=None)


def output(*command: str | Path, variables: Mapping[str, str] | None = None) -> str:
    """Run a command, and return its standard output."""
    return _run(command, variables or {}, ROOT, stdout=subprocess.PIPE)


def _run(command: tuple[str | Path, ...], variables: Mapping[str, str], folder: Path, stdout: int | None) -> str:
    try:
        process = subprocess.Popen(command, cwd=folder, env={**os.environ, **variables}, stdout=stdout, text=True)
    except FileNotFoundError as error:
        raise Failure(f"{command[0]} is not installed, or not on the PATH") from error
    try:
        text = process.communicate()[0] or ""
    except KeyboardInterrupt:
        # Ctrl-C has reached the command too. Killing it would leave the processes of its tests behind.
        process.communicate()
        raise
    if process.returncode != 0:
        print(text, end="")
        start = shlex.join([Path(command[0]).name, *map(str, command[1:3])])
        raise Failure(f"`{start}` exited with code {process.returncode}")
    return text


def idle_seconds() -> float:
    """Return the idle time of the average core since the machine started."""
    return float(Path("/proc/uptime").read_text().split()[1]) / (os.cpu_count() or 1)


@contextmanager
def lock(name: str) -> Iterator[None]:
    """Exclude other runners that use the same target folder."""
    folder = TARGET / "locks"
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / name, "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@contextmanager
def installation(folder: Path, contents: str) -> Iterator[bool]:
    """Yield whether the caller must install ``contents`` in ``folder``.

    An installation that was interrupted, or that has other contents, is removed first.
    """
    record = folder / "installed.txt"
    with lock(folder.name):
        if record.exists() and record.read_text() == contents:
            yield False
            return
        print(f"Installing {folder}", flush=True)
        if folder.exists():
            shutil.rmtree(folder)
        folder.parent.mkdir(parents=True, exist_ok=True)
        yield True
        record.write_text(contents)
