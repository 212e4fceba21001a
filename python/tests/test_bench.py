"""Tests ``muster bench`` on a program with known delays. ``test_check.py`` covers the code that both commands share."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from launcher import MUSTER, TIMEOUT_S, LauncherTest
from muster._reduction.gradient_area import HAS_GRADIENT_HOOK
from warm_python import warm_python

TESTS = Path(__file__).resolve().parent
LOOP = TESTS / "delayed_loop.py"
# Each layer fills one bucket.
LAYERS = """
import muster, torch
model = torch.nn.Sequential(*(torch.nn.Linear(2048, 2048, bias=False) for _ in range(3)))
for step in muster.Run(model).steps(torch.zeros(40, 2048), 4, epochs=1, micro_batch_size=1):
    for batch in step:
        model(batch).mean().backward()
"""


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

    def test_each_delay_counts_for_its_part(self):
        expected = {"data": 30, "compute": 60, "reduction": 40, "update": 50, "muster": 20}
        delays = [f"{part}={ms}" for part, ms in expected.items()] + ["checkpoints=200", "evaluation=100"]
        options = ["--json", "--nproc=2", "--state-location=device", "--checkpoint-every=3"]
        report = json.loads(self.bench(*options, LOOP, *delays))
        self.assertEqual((report["ranks"], report["steps"], report["checkpoints"]), (2, 4, 1))
        self.assertAlmostEqual(sum(report["parts_ms"].values()), report["step_ms"])
        # A busy machine can only add time. A delay that counted for the wrong part would be missing from its own.
        for part, ms in {**expected, "checkpoints": 200 / 4, "evaluation": 100 / 2}.items():
            self.assertGreater(report["parts_ms"][part], 0.8 * ms, (part, report))
        self.assertEqual(list(self.directory.iterdir()), [])
        # The model is smaller than a bucket.
        self.assertEqual(report["traffic"]["late_bytes"], report["traffic"]["gradient_bytes"])

    @pytest.mark.full
    @pytest.mark.skipif(not HAS_GRADIENT_HOOK, reason="no hook after the accumulation of a gradient")
    def test_traffic_that_is_not_hidden_is_reported_with_its_remedy(self):
        (script := self.folder() / "main.py").write_text(LAYERS)
        text = self.bench("--nproc=2", "--state-location=device", script)
        # The last bucket gets ready with the last gradient.
        self.assertIn("gradient: 50.33 MB per rank, of which 16.78 MB are sent after the backward pass", text)
        self.assertIn("only the last of a shard's 2 micro-batches", text)
        self.assertNotIn("--shards", text)

    def test_short_program_is_measured_without_its_warmup_and_the_code_after_its_loop(self):
        report = json.loads(self.bench("--json", LOOP, "steps=3", "warmup=500"))
        self.assertEqual(report["steps"], 1)
        self.assertLess(report["parts_ms"]["update"], 250)
        self.assertEqual(list(self.directory.iterdir()), [])

    @pytest.mark.full
    def test_determinism_is_compared(self):
        text = self.bench("--compare-determinism", LOOP)
        self.assertRegex(text, r"(?s)algorithms off.*compute.*algorithms on.*compute.*\d times as long")

    @pytest.mark.full
    def test_incomplete_run_is_explained(self):
        # The package then behaves like one that does not know this field of the plan.
        rename = """printf %s "$MUSTER_PROGRAM_PLAN" | sed 's/"bench":/"unknown":/'"""
        hide_instructions = f'MUSTER_PROGRAM_PLAN="$({rename})" exec "$@"'
        for arguments, text in [
            (["true"], "muster.Run"),
            (["--reduction=quick", LOOP], "invalid value 'quick'"),
            (
                ["sh", "-c", hide_instructions, "sh", warm_python(), LOOP, "update=100"],
                "install the same version",
            ),
            ([LOOP, "steps=2"], "ended after 2 steps"),
            ([LOOP, "fails_at=4"], "a sample is unreadable"),
            ([LOOP, "killed_at=4"], "was killed"),
        ]:
            self.assertIn(text, self.bench(*arguments, code=2))
