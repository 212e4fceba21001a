"""Compares `muster.sentence_transformers` with the stock trainers, and with ranks that are killed."""

import json
import re
import unittest
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from transformers_case import RUNNER, TransformersTest, without_timings

SCRIPT = Path(__file__).with_name("sentence_transformers_script.py")
IS_VERSION_5 = version("sentence-transformers").startswith("5.")
# The stock trainer rounds some logged values to four places, and its epoch starts as an integer.
TOLERANCE = {"rtol": 1e-4, "atol": 1e-4, "check_dtype": False}


def kill(point, step, whole_rank=False):
    return {"point": point, "step": step, "only_first": True, "whole_rank": whole_rank}


def by_step(history):
    """Merge the entries of each step. The stock trainer has one for each validation set."""
    return {(entry["step"], name): value for entry in history for name, value in entry.items()}


class RecipeTest(TransformersTest):
    def run_recipe(self, recipe, ranks=0, kills=(), shards=2, **settings):
        folder = self.folder()
        options = ["--shards", str(shards), "--detect-ms", "20000"]
        outcome = RUNNER.run(folder, [SCRIPT, recipe, json.dumps(settings)], ranks, options, kills)
        self.assertEqual((outcome.code, outcome.num_kills), (0, len(kills)), outcome.output)
        result = SimpleNamespace(**torch.load(folder / "result.pt", weights_only=False), folder=folder)
        result.history = without_timings(result.history)
        result.warnings = re.findall("warning: .*", outcome.output)
        return result


class StockTest(RecipeTest):
    def compare(self, recipe, num_warnings=0, **settings):
        expected = self.run_recipe(recipe, stock=True, **settings)
        actual = self.run_recipe(recipe, **settings)
        # The updates are about a thousandth of the weights, so rounding the weights alone causes up to 1e-4.
        self.assertLess((actual.update - expected.update).norm() / expected.update.norm(), 2e-4)
        torch.testing.assert_close(by_step(actual.history), by_step(expected.history), **TOLERANCE)
        torch.testing.assert_close(actual.card, expected.card, **TOLERANCE)
        lengths = [{name: len(rows) for name, rows in each.files.items()} for each in (actual, expected)]
        self.assertEqual(*lengths)
        self.assertEqual(len(actual.warnings), num_warnings, actual.warnings)

    def test_several_datasets_and_losses_match(self):
        self.compare("several")

    def test_batches_by_label_and_an_evaluator_without_a_validation_set_match(self):
        self.compare("labels")

    @pytest.mark.full
    def test_router_and_streams_match(self):
        self.compare("routed", num_warnings=1)

    @pytest.mark.full
    def test_sparse_encoder_matches_with_its_loss_components_and_schedule(self):
        self.compare("sparse")

    def test_cross_encoder_matches(self):
        self.compare("cross")

    @unittest.skipIf(IS_VERSION_5, "version 5 has no MultiVectorEncoder")
    @pytest.mark.full
    def test_multi_vector_encoder_matches(self):
        self.compare("multi_vector")

    def test_gather_across_devices_is_refused_in_a_nested_loss(self):
        outcome = RUNNER.run(self.folder(), [SCRIPT, "sparse", '{"gather": true}'])
        self.assertNotEqual(outcome.code, 0)
        self.assertIn("gather_across_devices in SparseMultipleNegativesRankingLoss", outcome.output)


class FailureTest(RecipeTest):
    def assert_same(self, actual, expected, names=("history", "best", "card", "files")):
        self.assertTrue(torch.equal(actual.update, expected.update))
        for name in names:
            self.assertEqual(getattr(actual, name), getattr(expected, name), name)
        self.assertEqual(actual.warnings, [])

    @pytest.mark.full
    def test_loss_parameters_files_and_model_card_survive_kills_and_a_checkpoint(self):
        best = {"load_best_model_at_end": True, "metric_for_best_model": "dev_pearson_cosine"}
        settings = {"dropout": 0.1, "args": {"optim": "adamw_torch", "save_strategy": "epoch", **best}}
        expected = self.run_recipe("several", **settings)
        kills = [kill("evaluator", 4), kill("step", 6, whole_rank=True)]
        self.assert_same(self.run_recipe("several", ranks=2, kills=kills, **settings), expected)
        resume = str(expected.folder / "out/checkpoint-4")
        self.assert_same(self.run_recipe("several", resume=resume, **settings), expected, ["history", "card"])

    def test_regularizer_schedule_survives_restarts_and_extra_shards_stay_empty(self):
        kills = [kill("step", 1), kill("step", 4)]
        self.assert_same(self.run_recipe("sparse", ranks=1, kills=kills, shards=4), self.run_recipe("sparse"))
