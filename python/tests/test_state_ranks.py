"""Tests of master weights, unfreezing and runs without an optimizer on ranks that are killed.

STATE_RANKS lists the numbers of ranks, such as ``1 2 3``.
"""

import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

import pytest
import torch
from launcher import MUSTER
from test_export import read
from warm_python import warm_python

LOOP = Path(__file__).resolve().parent / "fine_tuning_loop.py"
RANKS = os.environ.get("STATE_RANKS", "1").split()


class StateRanksTest(unittest.TestCase):
    def new_folder(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name)

    def call(self, *command, faults="", code=0):
        variables = {"FAULTS": faults, "MUSTER_STATE": str(self.folder / "state"), "PYTHONPATH": str(LOOP.parents[1])}
        options = {"cwd": self.folder, "env": {**os.environ, **variables}, "capture_output": True, "text": True}
        outcome = subprocess.run(command, timeout=240, **options)
        self.assertEqual(outcome.returncode, code, outcome.stdout + outcome.stderr)
        return outcome

    def on_ranks(self, program, ranks, faults, *options, code=0):
        options = ["--json", "--name", "x", "--detect-ms", "10000", "--nproc", ranks, "--shards", "4", *options, "--"]
        outcome = self.call(
            Path(MUSTER).resolve(), "run", *options, warm_python(), LOOP, program, faults=faults, code=code
        )
        self.assertEqual([kill for kill in faults.split() if ":" in kill and not (self.folder / kill).exists()], [])
        return [json.loads(line) for line in outcome.stdout.splitlines()]

    def digests(self):
        return set((self.folder / "digests").read_text().split())

    def in_process(self, program):
        self.new_folder()
        self.call(warm_python(), LOOP, program)
        return self.digests()

    def test_fine_tuning_survives_kills_and_exports_its_dtypes(self):
        expected = self.in_process("fine_tune")
        weights = read(self.folder / "run.safetensors")
        self.assertEqual(
            [weights[name].dtype for name in ("base.0.bias", "head.bias")], [torch.bfloat16, torch.float32]
        )
        for ranks in RANKS:
            self.new_folder()
            self.on_ranks("fine_tune", ranks, "evaluation:3 update:4 shard:6")
            self.assertEqual(self.digests(), expected, ranks)
            self.assertNotIn(
                "warning", self.call(Path(MUSTER).resolve(), "export", "x", "checkpoint.safetensors").stderr
            )
            for name in ("run.safetensors", "checkpoint.safetensors"):
                torch.testing.assert_close(read(self.folder / name), weights, rtol=0, atol=0)

    @pytest.mark.full
    def test_fine_tuning_without_master_weights_survives_kills(self):
        results = []
        for ranks, faults in (("1", ""), ("2", "evaluation:3 update:4 shard:6")):
            self.new_folder()
            self.on_ranks("fine_tune", ranks, faults, "--set=train.master_weights=false")
            results.append(self.digests())
        self.assertEqual(results[0], results[1])
        self.assertNotEqual(results[0], self.in_process("fine_tune"))

    @pytest.mark.full
    def test_k_means_resumes_after_a_value_that_cannot_be_saved(self):
        expected = self.in_process("k_means")
        for ranks in RANKS:
            self.new_folder()
            events = self.on_ranks("k_means", ranks, "update:1 lock", code=1)
            self.assertEqual([event["step"] for event in events if event["event"] == "checkpoint"], [4])
            self.assertIn("run.state['guard'], of type lock, cannot be saved", events[-1]["reason"])
            self.on_ranks("k_means", ranks, "")
            self.assertEqual(self.digests(), expected, ranks)
