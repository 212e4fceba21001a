"""Tests ``muster bench`` on a program with known delays. ``test_check.py`` covers the code that both commands share."""

import json
import os
import subprocess
import unittest
from pathlib import Path

from launcher import MUSTER, TIMEOUT_S, LauncherTest
from warm_python import warm_python

TESTS = Path(__file__).resolve().parent
LOOP = TESTS / "delayed_loop.py"


class BenchTest(LauncherTest):
    def bench(self, *arguments, code=0):
        self.directory = self.folder()
        variables = {"PYTHONPATH": str(TESTS.parent), "PYTHON_EXEC": warm_python(), "MUSTER_STATE": "state"}
        command = [MUSTER, "bench", "--warmup=2", "--steps=4", "--shards=2", *arguments]
        result = subprocess.run(
            command, cwd=self.directory, env=os.environ | variables, capture_output=True, text=True, timeout=TIMEOUT_S
        )
        self.assertEqual(result.returncode, code, result.stdout + result.stderr)
        return result.stderr if code else result.stdout

    def test_short_program_is_measured_without_its_warmup_and_the_code_after_its_loop(self):
        report = json.loads(self.bench("--json", LOOP, "steps=3", "warmup=500"))
        self.assertEqual(report["steps"], 1)
        self.assertLess(report["parts_ms"]["update"], 250)
        self.assertEqual(list(self.directory.iterdir()), [])

    def test_determinism_is_compared(self):
        text = self.bench("--compare-determinism", LOOP)
        self.assertRegex(text, r"(?s)algorithms off.*compute.*algorithms on.*compute.*\d times as long")

    def test_incomplete_run_is_explained(self):
        for arguments, text in [
            (["true"], "muster.Run"),
            (["--reduction=quick", LOOP], "invalid value 'quick'"),
            ([LOOP, "steps=2"], "ended after 2 steps"),
            ([LOOP, "fails_at=4"], "a sample is unreadable"),
            ([LOOP, "killed_at=4"], "was killed"),
        ]:
            self.assertIn(text, self.bench(*arguments, code=2))


if __name__ == "__main__":
    unittest.main()
