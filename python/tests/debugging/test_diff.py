"""Tests ``muster diff`` on programs with planted differences."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from launcher import MUSTER, TIMEOUT_S, LauncherTest
from warm_python import warm_python

HERE = Path(__file__).resolve().parent
SOURCE = (HERE / "diverging_loop.py").read_text()

# The planted change, its step and its tensor, and the kind of divergence. The runs have 20 steps.
PLANTED = [
    ("initial", 0, "0.weight", "initial_state"),
    ("initial", 0, "4.bias", "initial_state"),
    ("order", 6, "batch[0] of shard 0", "sample_indices"),
    ("order", 17, "batch[0] of shard 0", "sample_indices"),
    ("input", 1, "batch[0] of shard 1", "sample_contents"),
    ("input", 12, "batch[0] of shard 1", "sample_contents"),
    ("label", 9, "batch[1] of shard 3", "sample_contents"),
    ("gradient", 1, "4.weight", "gradient"),
    ("gradient", 8, "1.bias", "gradient"),
    ("gradient", 9, "0.weight", "gradient"),
    ("gradient", 20, "4.bias", "gradient"),
    ("bit", 1, "0.weight", "update"),
    ("bit", 8, "4.weight", "update"),
    ("bit", 20, "1.weight", "update"),
    ("shift", 13, "4.bias", "update"),
    # No gradient depends on this buffer.
    ("shift", 3, "1.running_mean", "update"),
    ("rate", 5, "1.weight", "update"),
    ("rate", 19, "0.weight", "update"),
    ("moment", 10, "4.weight", "update"),
    ("moment", 16, "1.bias", "update"),
]


class DiffTest(LauncherTest):
    def setUp(self):
        self.directory = self.folder(train=SOURCE)
        self.python = warm_python()
        self.train("base")

    def muster(self, *arguments, code=0):
        variables = {
            "PYTHONPATH": str(HERE.parents[1]),
            "PYTHON_EXEC": self.python,
            "MUSTER_STATE": str(self.directory / "state"),
        }
        options = {"cwd": self.directory, "env": os.environ | variables, "timeout": TIMEOUT_S}
        result = subprocess.run([MUSTER, *arguments], capture_output=True, text=True, check=False, **options)
        self.assertEqual(result.returncode, code, result.stdout + result.stderr)
        return result.stdout

    def train(self, name, kind=None, step=None, tensor=None, nproc=1):
        change = json.dumps([kind, step, tensor])
        options = "--shards=4", "--checkpoint-every=8"
        self.muster("run", f"--name={name}", f"--nproc={nproc}", *options, "train.py", change)

    def diff(self, name, code=1):
        return json.loads(self.muster("diff", "base", name, "--json", code=code))

    @pytest.mark.full
    def test_twenty_divergences_are_located_by_step_and_tensor(self):
        for number, (change, step, tensor, kind) in enumerate(PLANTED):
            with self.subTest(change=change, step=step):
                self.train(f"run-{number}", change, step, tensor)
                report = self.diff(f"run-{number}")
                found = report["divergence"]
                # Another sample may have another label too.
                names = found["tensors"][:1] if change == "order" else found["tensors"]
                expected = f"exp_avg of {tensor}" if change == "moment" else tensor
                self.assertEqual((found["step"], found["kind"], names), (step, kind, [expected]), report)
                self.assertEqual([key["name"] for key in report["settings"]], ["program.command"])
                self.assertEqual((report["not_reproduced"], report["notes"]), ([], []))

    @pytest.mark.full
    def test_script_that_was_edited_in_place_is_replayed_in_both_versions(self):
        # The saved code is selected when an interpreter starts.
        self.python = sys.executable
        script = self.directory / "train.py"
        self.train("before", "shift", 7, "4.bias")
        script.write_text(SOURCE.replace("add_(0.01)", "add_(0.02)"))
        self.train("after", "shift", 7, "4.bias")
        script.write_text("raise SystemExit(3)")
        text = self.muster("diff", "before", "after", code=1)
        self.assertIn("update of step 7\n  1 of 9 tensors: 4.bias\ncode:\n  train.py: ", text)

    @pytest.mark.full
    def test_shorter_run_on_two_ranks_is_identical(self):
        self.train("short", "length", 11, nproc=2)
        report = self.diff("short", code=0)
        self.assertEqual((report["compared_steps"], report["last_steps"], report["notes"]), ([1, 11], [20, 11], []))

    def test_nondeterminism_is_told_from_a_transient_fault(self):
        self.train("random", "random", 12, "4.bias")
        [found] = self.diff("random")["not_reproduced"]
        self.assertEqual((found["job"], found["step"], found["nondeterminism"]["tensors"]), ("random", 12, ["4.bias"]))

        (self.directory / "fault").touch()
        self.train("faulty", "transient", 7, "4.bias")
        (self.directory / "fault").unlink()
        self.assertEqual(self.diff("faulty")["not_reproduced"], [{"job": "faulty", "step": 7, "nondeterminism": None}])
