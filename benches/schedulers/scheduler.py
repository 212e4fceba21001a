"""The operations that the benchmark times, and the processes of a scheduler."""

import abc
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

NUM_SLOTS = 16
TIMEOUT_S = 600


class Scheduler(abc.ABC):
    """A cluster with one worker on this machine, whose files are in ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.project = folder / "project"
        self.project.mkdir()
        self.variables: dict[str, str] = {}

    @abc.abstractmethod
    def start(self) -> None:
        """Start the daemons, and wait until the worker accepts jobs."""

    @abc.abstractmethod
    def leader_pid(self) -> int:
        """Return the process that schedules the jobs."""

    @abc.abstractmethod
    def submit(self, script: str) -> None:
        """Submit one job."""

    @abc.abstractmethod
    def submit_array(self, num_jobs: int, script: str) -> None:
        """Submit an array."""

    @abc.abstractmethod
    def list_jobs(self) -> None:
        """Run the command that lists the queue."""

    @abc.abstractmethod
    def wait_for_array(self) -> None:
        """Wait until every job of the last array has completed."""

    def spawn(self, name: str, *command: str) -> int:
        with (self.folder / f"{name}.log").open("w") as log:
            daemon = subprocess.Popen(command, env=os.environ | self.variables, stdout=log, stderr=log)
        return daemon.pid

    def run(self, *command: str, check: bool = True) -> str:
        variables = os.environ | self.variables
        result = subprocess.run(
            command, cwd=self.project, env=variables, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        if check and result.returncode:
            raise SystemExit(f"{' '.join(command)} failed: {result.stderr}")
        return result.stdout


def wait_until(condition: Callable[[], bool], description: str, interval_s: float = 0.1) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out waiting for {description}")
        time.sleep(interval_s)
