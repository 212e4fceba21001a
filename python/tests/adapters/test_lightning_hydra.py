"""Runs `hydra_script.py`, in which every process has a timestamped output folder of its own."""

import csv
import json
import re
import tempfile
import unittest
from pathlib import Path

import pytest
import torch
from script_runner import ScriptRunner

SCRIPT = Path(__file__).with_name("hydra_script.py")


def kills(*steps):
    return [{"point": "forward", "step": step, "only_first": True, "whole_rank": False} for step in steps]


def outputs(folder):
    paths = [path for pattern in ("checkpoints/*", "csv/*/*", "exported.ckpt") for path in folder.glob(pattern)]
    return {path.relative_to(folder): path.read_bytes() for path in paths}


class HydraTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.runner = ScriptRunner("lightning.pytorch", "pytorch_lightning", "hydra")
        cls.root = Path(cls.enterClassContext(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        cls.expected, cls.plain = cls.train("plain")

    @classmethod
    def train(cls, name, *overrides, package="lightning.pytorch", **settings):
        folder = cls.root / name
        options = ["--shards", "8", "--detect-ms", "20000"]
        outcome = cls.runner.run(folder, [SCRIPT, *overrides], options=options, PACKAGE=package, **settings)
        assert outcome.code == 0, outcome.output
        return json.loads((folder / "result.json").read_text()), outcome

    def test_results_match_the_stock_trainer_without_further_warnings(self):
        stock, outcome = self.train("stock", "trainer._target_=lightning.Trainer")
        # The order of float32 sums differs in each of the 12 steps.
        torch.testing.assert_close(self.expected, stock, atol=5e-6, rtol=5e-6)
        ours, theirs = (set(re.findall(r"\w*[wW]arning: .*", run.output)) for run in (self.plain, outcome))
        self.assertEqual(ours - theirs, set())

    def test_pytorch_lightning_gives_the_same_results_with_or_without_lightning(self):
        for name, variables in {"both": {}, "alone": {"WITHOUT_LIGHTNING": "1"}}.items():
            self.assertEqual(self.train(name, package="pytorch_lightning", **variables)[0], self.expected)

    @pytest.mark.full
    def test_ranks_share_one_folder_and_survive_kills(self):
        overrides = ["hydra.job.chdir=true", "logger._target_=__main__.SlowLogger"]
        result, outcome = self.train("kills", *overrides, ranks=2, kills=kills(6))
        self.assertEqual((result, outcome.num_kills), (self.expected, 1), outcome.output)
        named = set(re.findall("warning: (Classifier.*?) between ranks", outcome.output))
        self.assertEqual(named, {"Classifier.exported, Classifier.speed differ"})
        (shared,) = (path.parent for path in self.root.glob("kills/logs/*/.muster"))
        self.assertEqual({path.parts[0] for path in outputs(shared)}, {"checkpoints", "csv", "exported.ckpt"})
        # The only other outputs are the copies of the rank that has become the first.
        others = [files for folder in self.root.glob("kills/logs/*") if folder != shared and (files := outputs(folder))]
        self.assertIn(others, ([], [outputs(shared)]))

    @pytest.mark.full
    def test_run_that_resumes_in_a_new_folder_keeps_its_best_checkpoint(self):
        self.train("resumed", "trainer.max_epochs=1", ranks=2)
        # A single rank must restart, both at the start of an epoch and within one.
        result, outcome = self.train("resumed", ranks=1, kills=kills(8, 10))
        self.assertEqual((result, outcome.num_kills), (self.expected, 2), outcome.output)
        shared_folder = max(self.root.glob("resumed/logs/*/.muster")).parent
        with open(shared_folder / "csv/version_0/metrics.csv") as file:
            validated = {row["step"] for row in csv.DictReader(file) if row["val/loss"]}
        self.assertEqual(validated, {"3", "7", "11"})

    @pytest.mark.full
    def test_restarted_script_finds_the_last_checkpoint_in_its_own_folder(self):
        # The first kill precedes the first checkpoint.
        for step in (2, 6):
            name = f"own-{step}"
            _, outcome = self.train(name, "callbacks.0.mode=min", ranks=1, kills=kills(step), READ_OWN_FOLDER="1")
            self.assertEqual(outcome.num_kills, 1)
            self.assertIn("last step: 12", outcome.output)
            first, second = sorted(self.root.glob(f"{name}/logs/*"))
            self.assertEqual(outputs(second), outputs(first))
