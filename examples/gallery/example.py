"""The description of a gallery entry, and the objects that its functions receive."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]

Event = dict[str, Any]


class GalleryError(Exception):
    """An example could not be trained or scored."""


@dataclass(frozen=True)
class Score:
    """The text of the result and reference columns, and whether the result meets the target."""

    result: str
    reference: str
    is_met: bool


@dataclass(frozen=True)
class Workspace:
    """A working directory with its own Muster state. Its link ``examples`` leads to the repository's examples."""

    binary: Path
    folder: Path

    def create(self) -> None:
        self.folder.mkdir(parents=True)
        (self.folder / "examples").symlink_to(ROOT / "examples")

    def environment(self) -> dict[str, str]:
        """Return the variables with which commands use this state, this Python and this checkout's package."""
        variables = {name: value for name, value in os.environ.items() if name != "MUSTER_COORDINATOR"}
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [str(ROOT / "python"), os.environ.get("PYTHONPATH")]))
        return {**variables, "MUSTER_STATE": str(self.folder / "state"), "PYTHON_EXEC": sys.executable}

    def muster(self, *arguments: str | Path) -> str:
        """Run a ``muster`` command in this directory, and return its standard output."""
        return self._run(self.binary, *arguments)

    def python(self, *arguments: str | Path) -> str:
        """Run a Python script in this directory, and return its standard output."""
        return self._run(sys.executable, *arguments)

    def _run(self, *command: str | Path) -> str:
        done = subprocess.run(command, cwd=self.folder, env=self.environment(), capture_output=True, text=True)
        if done.returncode:
            raise GalleryError(f"{' '.join(map(str, command))} exited with {done.returncode}:\n{done.stderr}")
        return done.stdout


class Trained(Workspace):
    """The working directory of a completed job."""

    def events(self, name: str) -> list[Event]:
        """Return the job's events of one type, such as ``step``. See docs/reference/events.md."""
        events = map(json.loads, (self.folder / "events.jsonl").read_text().splitlines())
        return [event for event in events if event["event"] == name]

    @property
    def finished(self) -> Event:
        """The ``finished`` event. Its ``metrics`` are those of the last evaluation."""
        return self.events("finished")[-1]

    @property
    def job(self) -> str:
        """The job's name, for ``muster evaluate`` and ``muster predict``."""
        return str(self.finished["job"])

    @property
    def output(self) -> list[str]:
        """The lines that the ranks printed."""
        logs = self.folder.glob("state/train/*/coordinator/logs/*.jsonl")
        return [json.loads(line)["text"] for log in logs for line in log.read_text().splitlines()]

    @property
    def values(self) -> dict[str, float]:
        """The numbers in the program's last line of the form ``result: name=value name=value``."""
        lines = [line for line in self.output if line.startswith("result: ")]
        if not lines:
            raise GalleryError('the program printed no line of the form "result: name=value"')
        return {name: float(value) for name, value in (pair.split("=") for pair in lines[-1].split()[1:])}


@dataclass(frozen=True)
class Example:
    """One row of the table in examples/README.md.

    Attributes:
        name: Selects the entry on the command line, and names its directory.
        kind: The kind of network or task.
        command: A ``muster run`` or ``muster train`` command without a number of ranks. It runs in a new
            :class:`Workspace`, so a path such as ``examples/pytorch/gan.py`` works as in the repository's root.
        data: The data and its source, in Markdown.
        score: Measures the result of the run on one rank, and compares it with the reference.
        prepare: Writes data or job files into the ``folder`` of its argument. The command finds them in its working
            directory.
        timeout_s: The time limit of each run.
    """

    name: str
    kind: str
    command: str
    data: str
    score: Callable[[Trained], Score]
    prepare: Callable[[Workspace], None] | None = None
    timeout_s: float = 1800
