"""Tests ``muster check`` on planted faults and on correct programs."""

import json
import os
import signal
import subprocess
import sys
import time
from importlib.util import find_spec
from pathlib import Path
from unittest import mock

import pytest
from launcher import MUSTER, TIMEOUT_S, LauncherTest
from warm_python import warm_python

TESTS = Path(__file__).resolve().parent
LOOP = TESTS / "checked_loop.py"
EXAMPLES = TESTS.parents[1] / "examples"

needs_frameworks = pytest.mark.skipif(find_spec("lightning") is None, reason="the examples need the frameworks")


# The scenario that finds each fault, the first step, and parts of the message, a variable and the likely cause.
FAULTS = {
    "unsaved-counter": ("kills", 3, "gradient of 0.weight", "count", "not saved"),
    "in-batch-negatives": ("one_shard", 1, "gradient of", None, "in-batch negatives"),
    "unseeded-generator": ("repeat", 1, "batch[0] of shard 0", None, "unseeded"),
    "unseeded-weights": ("repeat", 0, "tensor 0.bias", None, "initial state"),
    "own-generator": ("ranks", 1, "gradient of 0.weight", "generator", "generator"),
    "last-loss": ("ranks", 1, "tensor 0.weight", None, "last loss"),
    "first-rank-update": ("ranks", 1, "tensor 0.weight", None, "depends on the rank"),
    "unsaved-scheduler": ("kills", 3, "['lr']", "schedule.last_epoch", "scheduler"),
    "dataset-setting": ("kills", 5, "batch[0] of shard 0", "data.scale", "dataset"),
    "unsaved-mode": ("kills", 5, "gradient of 0.weight", "model.training", "not saved"),
    "unsaved-average": ("kills", 6, "validation metric loss", "average", "not saved"),
    "unsaved-patience": ("kills", 10, "ends after step 12", "count", "not saved"),
    "summed-loss": ("one_shard", 1, "gradient of", None, "4.00 times"),
    "class-weights": ("one_shard", 1, "gradient of", None, "class weights"),
    "inner-clipping": ("one_shard", 1, "gradient of", None, "clipped"),
}


class CheckTest(LauncherTest):
    def start(self, *arguments):
        self.directory = self.folder()
        self.temporary = self.folder()
        variables = {
            "PYTHONPATH": str(TESTS.parent),
            "PYTHON_EXEC": warm_python(),
            "TMPDIR": str(self.temporary),
            "MUSTER_STATE": str(self.directory / "state"),
        }
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        process = subprocess.Popen(
            [MUSTER, "check", *arguments], cwd=self.directory, env=os.environ | variables, **pipes
        )
        self.addCleanup(process.kill)
        return process

    def finish(self, process, code):
        stdout, stderr = process.communicate(timeout=10 * TIMEOUT_S)
        self.assertEqual(process.returncode, code, stdout + stderr)
        self.assertFalse((self.directory / "state").exists())
        self.assertEqual(list(self.temporary.glob("muster-*")), [])
        return stdout, stderr

    def assert_found(self, *faults):
        allow = "--allow=unsaved-scheduler,micro-batch-clipping"
        stdout, _ = self.finish(self.start("--json", "--steps=12", allow, LOOP, *faults), code=1)
        scenarios = {scenario["name"]: scenario for scenario in json.loads(stdout)["scenarios"]}
        for fault in faults:
            name, step, message, variable, cause = FAULTS[fault]
            found = scenarios[name]
            self.assertEqual((found["result"], found.get("step")), ("failed", step), stdout)
            self.assertIn(message, found["message"])
            self.assertIn(cause, found["cause"])
            if variable:
                self.assertIn(variable, [value["name"] for value in found["variables"]])
        return scenarios

    def test_unsaved_counter_and_in_batch_negatives_are_found_despite_dropout(self):
        scenarios = self.assert_found("unsaved-counter", "in-batch-negatives")
        self.assertEqual((scenarios["ranks"]["result"], scenarios["resume"]["step"]), ("passed", 11))

    @pytest.mark.full
    def test_unseeded_generator_is_found(self):
        self.assert_found("unseeded-generator")

    @pytest.mark.full
    def test_batch_norm_dropout_and_timings_are_explained(self):
        stdout, stderr = self.finish(self.start("--steps=6", LOOP, "batch-norm", "timing"), code=0)
        self.assertIn("changes to files are discarded", stderr)
        for text in ("note: BatchNorm", "note: dropout", "training: seconds", "not covered: an evaluation"):
            self.assertIn(text, stdout)
        self.assertNotRegex(stdout, "skipped|t0")

    @pytest.mark.full
    def test_duplicated_data_is_reported(self):
        stdout, _ = self.finish(self.start("--steps=6", LOOP, "duplicates"), code=0)
        self.assertIn("warning: all 4 shards of a step get the same samples", stdout)

    def test_program_that_does_not_train_cannot_be_checked(self):
        for arguments, text in [
            (["missing.py"], "program not found"),
            (["true"], "without training"),
            ([sys.executable, "-c", "1 / 0"], "ZeroDivisionError"),
            (["--timeout=1", "sleep", "1000"], "raise --timeout"),
        ]:
            self.assertIn(text, self.finish(self.start(*arguments), code=2)[1])

    def test_ctrl_c_ends_the_program(self):
        process = self.start("--writable=.", "sh", "-c", "echo $$ > new; mv new pid; exec sleep 1000")
        while not (self.directory / "pid").exists() and process.poll() is None:
            time.sleep(0.01)
        process.send_signal(signal.SIGINT)
        self.finish(process, code=130)
        self.assertFalse(Path("/proc", (self.directory / "pid").read_text().strip()).exists())

    @pytest.mark.full
    def test_every_fault_is_found(self):
        for fault in FAULTS:
            with self.subTest(fault):
                self.assert_found(fault)

    @pytest.mark.full
    def test_correct_programs_pass(self):
        variables = "saved-variables unsaved-counter unsaved-average unsaved-patience"
        for features in ("bfloat16", "sampled-labels", "masking", variables):
            with self.subTest(features):
                self.finish(self.start("--steps=24", LOOP, *features.split()), code=0)

    @pytest.mark.full
    @needs_frameworks
    def test_examples_pass(self):
        scripts = sorted([*EXAMPLES.glob("pytorch/*.py"), *EXAMPLES.glob("lightning/*.py")])
        commands = [[TESTS / "adapters/checked_script.py"]]
        # llama.py needs replica groups, which `muster check` refuses.
        excluded = ("exported.py", "llama.py", "style_transfer.py")
        for command in commands + [[script] for script in scripts if script.name not in excluded]:
            with self.subTest(command):
                self.finish(self.start("--steps=24", *command), code=0)

    @pytest.mark.full
    @needs_frameworks
    @mock.patch.dict(os.environ, HF_HUB_OFFLINE="0")
    def test_example_that_downloads_its_model_passes(self):
        self.finish(self.start("--steps=24", EXAMPLES / "pytorch/style_transfer.py"), code=0)
