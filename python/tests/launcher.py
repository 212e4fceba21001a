"""Runs ``muster run`` in the background, for tests that signal its processes or watch its output."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

from local_cluster import LONG_DETECT_MS, SHORT_DETECT_MS, TIMEOUT_S, Cluster, process_tree

MUSTER = os.environ.get("MUSTER", "")
LONG_DETECT = f"--detect-ms={LONG_DETECT_MS}"
SHORT_DETECT = f"--detect-ms={SHORT_DETECT_MS}"


def with_default_detect(*arguments):
    """Return the arguments of a ``muster`` command, with ``LONG_DETECT`` for a local run that sets no timeout."""
    has_timeout = any(str(argument).startswith("--detect-ms") for argument in arguments)
    if arguments[0] in ("run", "train") and not has_timeout:
        return [arguments[0], LONG_DETECT, *arguments[1:]]
    return list(arguments)


def final_hashes(folder: Path) -> tuple[str, str] | None:
    """Return the hashes of the parameters and of the samples with which the last run in a folder has ended."""
    files = sorted(folder.glob("state/train/job/*/events/job.jsonl"), key=os.path.getmtime)
    lines = files[-1].read_text().splitlines() if files else []
    ends = [json.loads(line) for line in lines if '"event":"finished"' in line]
    if not ends or not ends[-1]["arena_hash"]:
        return None
    return ends[-1]["arena_hash"], ends[-1]["trace"]


class Launcher:
    """A ``muster run`` process, with its output in a file."""

    def __init__(self, folder, arguments, variables):
        self.folder = folder
        package = Path(__file__).resolve().parents[1]
        self.environment = {
            **os.environ,
            "MUSTER_STATE": str(folder / "state"),
            "PYTHONPATH": str(package),
            **variables,
        }
        with open(folder / "output", "w") as output:
            command = [MUSTER, *with_default_detect("run", *arguments)]
            self.process = subprocess.Popen(command, cwd=folder, env=self.environment, stdout=output, stderr=output)

    def read(self, name="output"):
        path = self.folder / name
        return path.read_text() if path.exists() else ""

    def wait_until(self, condition):
        """Poll until the condition holds. Fails if the run ends first."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            has_ended = self.process.poll() is not None
            if condition():
                return
            assert not has_ended and time.monotonic() < deadline, self.read()
            time.sleep(0.002)

    def processes(self):
        """Return the ids of the launcher and all its descendants."""
        return process_tree(self.process.pid)

    def signal(self, number, pids):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def wait(self):
        return self.process.wait(TIMEOUT_S)


class LauncherTest(unittest.TestCase):
    def folder(self, **sources):
        """Create a temporary folder with these Python modules."""
        folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self.addCleanup(folder.cleanup)
        for name, source in sources.items():
            Path(folder.name, f"{name}.py").write_text(source)
        return Path(folder.name)

    def create_cluster(self, environment, cwd=None):
        """Return a ``Cluster`` without daemons, which is closed when the test ends."""
        cluster = Cluster([MUSTER], environment, cwd)
        self.addCleanup(cluster.close)
        return cluster

    def launch(self, folder, *options, command=(sys.executable, "main.py"), **variables):
        launcher = Launcher(folder, ["--name", "job", *options, "--", *command], variables)
        self.addCleanup(launcher.process.wait)
        self.addCleanup(launcher.process.kill)
        return launcher
