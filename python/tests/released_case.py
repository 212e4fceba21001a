"""Opens the data that earlier releases stored, which ``tests/released/README.md`` describes."""

import fcntl
import json
import os
import shutil
import subprocess
import sys
import unittest
from pathlib import Path
from typing import Any

from launcher import MUSTER

PACKAGE = Path(__file__).resolve().parents[1]
RECORDINGS = PACKAGE.parent / "tests/released"
FOURTH_RELEASE = RECORDINGS / "35e5dfb1"
# The recorded data contains this absolute path.
UNPACKED = Path("/var/tmp/muster-released")

# Another CPU or version of PyTorch may round differently, which a few dozen steps of a smooth model hardly amplify.
TOLERANCE = 1e-5

Json = dict[str, Any]


def json_lines(text: str) -> list[Json]:
    return [json.loads(line) for line in text.splitlines()]


class ReleasedTest(unittest.TestCase):
    def unpack(self, archive: Path) -> None:
        """Unpack an archive at its recorded path, for the duration of the test."""
        # All suites, including the Rust tests, lock this directory.
        lock = os.open(UNPACKED.parent, os.O_RDONLY)
        self.addCleanup(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(UNPACKED, ignore_errors=True)
        self.addCleanup(shutil.rmtree, UNPACKED, ignore_errors=True)
        subprocess.run(["tar", "-C", UNPACKED.parent, "-xozf", archive], check=True)
        # The recorded commands start "python", which must be this interpreter.
        launcher = UNPACKED / "python"
        launcher.write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        launcher.chmod(0o755)
        self.environment = {
            **os.environ,
            "GLOO_SOCKET_IFNAME": "lo",
            "MUSTER_STATE": str(UNPACKED / "state"),
            "PATH": f"{UNPACKED}:{os.environ['PATH']}",
            "PYTHONPATH": str(PACKAGE),
            "XDG_CONFIG_HOME": str(UNPACKED / "config"),
        }

    def open_job(self, recording: str, job: str) -> Json:
        """Unpack a recording of the fourth release, and return its description of a job."""
        self.unpack(FOURTH_RELEASE / f"{recording}.tar.gz")
        return json.loads((FOURTH_RELEASE / f"{recording}.json").read_text())[job]

    def muster(self, folder: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command that must succeed, in a folder of the recording."""
        command = [Path(MUSTER).resolve(), *arguments]
        result = subprocess.run(
            command, cwd=UNPACKED / folder, env=self.environment, capture_output=True, text=True, timeout=240
        )
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result

    def assert_weights(self, path: Path, recorded: Json) -> None:
        """Check that a program has written the weights of the release's undisturbed run."""
        for weight, expected in zip(json.loads(path.read_text()), recorded["weights"], strict=True):
            self.assertAlmostEqual(weight, expected, delta=TOLERANCE)

    def assert_reports_no_change(self, output: str) -> None:
        self.assertNotRegex(output, r"warning|changed|edited|revision")

    def assert_resumes(self, job: str, recorded: Json) -> Json:
        """Check that a local run's command trains only the remaining steps. Returns the ``finished`` event."""
        weights = UNPACKED / job / "weights.json"
        weights.unlink(missing_ok=True)
        result = self.muster(job, *recorded["args"])
        events = json_lines(result.stdout)
        steps = [event["step"] for event in events if event["event"] == "step"]
        self.assertEqual(steps, list(range(recorded["from"] + 1, recorded["to"] + 1)))
        self.assertEqual(events[-1]["trace"], recorded["undisturbed"]["trace"])
        self.assert_weights(weights, recorded)
        self.assert_reports_no_change(result.stderr)
        return events[-1]
