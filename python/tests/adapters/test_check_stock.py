"""`muster check --adapt` compares the first steps with those of the stock command."""

import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

import pytest
from launcher import MUSTER
from script_runner import TIMEOUT_S
from warm_python import warm_python

HERE = Path(__file__).resolve().parent
# The modules that the other tests of each framework preload, whose interpreters these tests share.
PRELOADS = {"transformers": "transformers_preload", "lightning": "torchmetrics"}


class StockCheckTest(unittest.TestCase):
    def check(self, *command, options=(), code=0):
        """Run a check, and return its output."""
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        writable = Path(self.enterContext(tempfile.TemporaryDirectory()))
        arguments = [MUSTER, "check", "--adapt", "--steps=4", f"--writable={writable}", *options, "--", *command]
        variables = os.environ | {"MARKER": str(writable / "saved")}
        result = subprocess.run(
            arguments, cwd=folder, env=variables, capture_output=True, text=True, timeout=4 * TIMEOUT_S
        )
        self.output = result.stdout + result.stderr
        self.assertEqual(result.returncode, code, self.output)
        self.assertEqual([*folder.iterdir(), *writable.iterdir()], [])
        return result.stdout

    def compare(self, *command, options=(), code=0):
        """Return the scenario of the stock command, with the report's notes as one text."""
        report = json.loads(self.check(*command, options=["--json", *options], code=code))
        (scenario,) = [each for each in report["scenarios"] if each["name"] == "stock"]
        return {**scenario, "notes": "\n".join(report["notes"])}

    def planted(self, framework, *features):
        python = warm_python(PRELOADS[framework])
        return [python, HERE / "stock_differences.py", framework, *features]

    def ordinary(self, framework, **settings):
        return [warm_python(PRELOADS[framework]), HERE / f"{framework}_unchanged.py", json.dumps(settings)]

    def library(self, name):
        return [warm_python(PRELOADS["transformers"]), HERE / "libraries_unchanged.py", json.dumps({"name": name})]

    def assert_passes(self, command, options=(), note=None):
        scenario = self.compare(*command, options=options)
        self.assertEqual(scenario["result"], "passed", self.output)
        if note:
            self.assertIn(note, scenario["notes"])
        else:
            self.assertNotIn("stock", scenario["notes"])

    def assert_fails(self, command, step, message, cause):
        scenario = self.compare(*command, code=1)
        self.assertEqual((scenario["result"], scenario.get("step")), ("failed", step), self.output)
        self.assertIn(message, scenario["message"])
        self.assertIn(cause, scenario["cause"])

    def assert_skipped(self, command, reason, options=()):
        scenario = self.compare(*command, options=options)
        self.assertEqual(scenario["result"], "skipped", self.output)
        self.assertRegex(scenario["reason"], reason)


class DifferenceTest(StockCheckTest):
    @pytest.mark.full
    def test_negatives_that_stay_local_are_found(self):
        command = self.planted("lightning", "gathered-negatives")
        self.assert_fails(command, step=1, message="the gradient of", cause="gathers negatives")

    @pytest.mark.full
    def test_data_that_is_divided_by_process_index_is_found(self):
        output = self.check(*self.planted("transformers", "divided-data"), code=1)
        self.assertRegex(output, r"FAILED +3 steps of the stock command on 2 processes\n +step 1: 8 of .* 16 samples")
        self.assertIn("likely cause: the script divides its data", output)
        self.assertRegex(output, r"\nfailed: .* differ from the stock command's\n$")

    @pytest.mark.full
    def test_augmentation_does_not_hide_divided_data(self):
        command = self.planted("transformers", "divided-data", "augmentation")
        self.assert_fails(command, step=1, message="samples are replaced", cause="divides its data")

    @pytest.mark.full
    def test_augmentation_does_not_hide_accumulation_that_follows_world_size(self):
        command = self.planted("transformers", "derived-accumulation", "augmentation")
        self.assert_fails(command, step=1, message="has 32 samples in 8 batches", cause="WORLD_SIZE")

    @pytest.mark.full
    def test_augmentation_does_not_hide_a_scaled_learning_rate(self):
        # The first step of the warm-up changes nothing.
        command = self.planted("transformers", "scaled-rate", "augmentation")
        self.assert_fails(command, step=2, message="the update of", cause="2.00 times")


class OrdinaryTest(StockCheckTest):
    @pytest.mark.full
    def test_unseeded_script_with_noise_and_augmentation_passes(self):
        note = "draws random numbers, which come from Muster's seeds; the update was compared"
        self.assert_passes(self.planted("transformers", "augmentation"), note=note)

    @pytest.mark.full
    def test_augmentation_with_its_own_generator_passes(self):
        self.assert_passes(self.planted("lightning", "own-augmentation"), note="augmentation")

    @pytest.mark.full
    def test_order_of_a_stream_is_a_note(self):
        self.assert_passes(self.planted("transformers", "stream"), note="a stream comes in the order")

    @pytest.mark.full
    def test_bfloat16_passes(self):
        self.assert_passes(self.planted("transformers", "bf16"))

    @pytest.mark.full
    def test_transformers_with_dropout_passes(self):
        self.assert_passes(self.ordinary("transformers", dropout=0.1, optim="adamw_torch"))

    @pytest.mark.full
    def test_transformers_with_a_stream_passes(self):
        self.assert_passes(self.ordinary("transformers", stream=True, max_steps=4))

    @pytest.mark.full
    def test_four_shards_pass(self):
        self.assert_passes(self.ordinary("transformers", average_tokens_across_devices=False), options=["--shards=4"])

    @pytest.mark.full
    def test_passes_that_count_boxes_are_not_taken_for_batches(self):
        settings = json.dumps({"task": "detection"})
        self.assert_passes([warm_python(PRELOADS["transformers"]), HERE / "losses_unchanged.py", settings])

    @pytest.mark.full
    def test_one_shard_passes(self):
        self.assert_passes(self.ordinary("transformers"), options=["--shards=1"])

    @pytest.mark.full
    def test_lightning_with_dropout_passes(self):
        self.assert_passes(self.ordinary("lightning", dropout=0.1, sampler="distributed"))

    @pytest.mark.full
    def test_dpo_passes(self):
        self.assert_passes(self.library("dpo"))

    @pytest.mark.full
    def test_sentence_transformers_pass(self):
        self.assertEqual(self.compare(*self.library("sentences"))["result"], "passed", self.output)

    @pytest.mark.full
    def test_command_with_its_own_torchrun_passes(self):
        python, *script = self.ordinary("lightning")
        launcher = "from torch.distributed.run import main; main()"
        self.assert_passes([python, "-c", launcher, "--nproc-per-node=2", "--no-python", python, *script])


class SkippedTest(StockCheckTest):
    @pytest.mark.full
    def test_stock_command_that_fails_is_not_compared(self):
        reason = "^the comparison was not made: the stock command failed: .*too few GPUs"
        self.assert_skipped(self.planted("transformers", "stock-fails"), reason)

    @pytest.mark.full
    def test_stock_command_that_stalls_is_not_compared(self):
        reason = "^the comparison was not made: .* no step for 30 s"
        self.assert_skipped(self.planted("transformers", "stock-stalls"), reason, options=["--timeout=30"])

    @pytest.mark.full
    def test_trainer_with_another_number_of_devices_is_not_compared(self):
        self.assert_skipped(self.planted("lightning", "one-device"), "^the comparison was not made: .*world size of 1")

    @pytest.mark.full
    def test_update_with_other_random_numbers_is_not_compared(self):
        self.assert_skipped(self.planted("transformers", "random-callback"), "^the update was not compared")

    @pytest.mark.full
    def test_generated_samples_are_not_compared(self):
        self.assert_skipped(self.library("grpo"), "^the comparison was not made: the trainer generates")
