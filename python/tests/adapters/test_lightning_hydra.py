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
        names = ("checkpoints", "csv", "exported.ckpt")
        folders = [path.parent for name in names for path in self.root.glob(f"kills/logs/*/{name}")]
        self.assertEqual(folders, folders[:1] * len(names))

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
        _, outcome = self.train("own", "callbacks.0.mode=min", ranks=1, kills=kills(6), READ_OWN_FOLDER="1")
        self.assertEqual(outcome.num_kills, 1)
        self.assertIn("last step: 12", outcome.output)
        first, second = sorted(self.root.glob("own/logs/*"))
        log = "csv/version_0/metrics.csv"
        self.assertEqual((second / log).read_text(), (first / log).read_text())
        self.assertEqual([path.name for path in second.glob("checkpoints/epoch*")], ["epoch_002.ckpt"])
