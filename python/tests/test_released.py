"""Tests that a program written for an earlier release still resumes from a checkpoint saved by that release."""

import fcntl
import json
import os
import shutil
import subprocess
import sys
import unittest
from pathlib import Path

PACKAGE = Path(__file__).parents[1]
# The recorded data contains this absolute path.
UNPACKED = Path("/var/tmp/muster-released")
MUSTER = os.environ.get("MUSTER")


@unittest.skipUnless(MUSTER, "MUSTER is not set")
class SecondReleaseTest(unittest.TestCase):
    recording = PACKAGE.parent / "tests/released/3d7cfbf"

    def setUp(self):
        # The Rust tests lock the same directory.
        lock = os.open(UNPACKED.parent, os.O_RDONLY)
        self.addCleanup(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(UNPACKED, ignore_errors=True)
        self.addCleanup(shutil.rmtree, UNPACKED, ignore_errors=True)
        subprocess.run(["tar", "-C", UNPACKED.parent, "-xozf", self.recording / "state.tar.gz"], check=True)

    def test_stored_program_resumes(self):
        resumes = json.loads((self.recording / "stored.json").read_text())["resumes"]
        (case,) = (resume for resume in resumes if resume["args"][0] == "run")
        # The recorded command starts "python", which must be this interpreter.
        launcher = UNPACKED / "python"
        launcher.write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        launcher.chmod(0o755)
        environment = {
            **os.environ,
            "MUSTER_STATE": str(UNPACKED / "state"),
            "PATH": f"{UNPACKED}:{os.environ['PATH']}",
            "PYTHONPATH": str(PACKAGE.resolve()),
        }
        command = [Path(MUSTER).resolve(), *case["args"]]
        run = subprocess.run(
            command, cwd=UNPACKED / "job", env=environment, capture_output=True, text=True, timeout=240, check=False
        )
        self.assertEqual(run.returncode, 0, run.stderr)
        end = json.loads(run.stdout.splitlines()[-1])
        self.assertEqual((end["step"], end["steps_run"]), (case["to"], case["to"] - case["from"]))
        # Another version of PyTorch may round differently.
        self.assertAlmostEqual(end["metrics"]["accuracy"], case["metrics"]["accuracy"], delta=0.03)


class ThirdReleaseTest(SecondReleaseTest):
    recording = PACKAGE.parent / "tests/released/97a48961"
