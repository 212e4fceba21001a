"""Compares the recipes of `recipes_script.py` with the stock trainers, and with ranks that are killed."""

from pathlib import Path

import pytest
import torch
from transformers_case import RUNNER, TransformersTest

SCRIPT = Path(__file__).with_name("recipes_script.py")
KILL = {"point": "step", "step": 4, "only_first": True, "whole_rank": False}


@pytest.mark.full
class RecipesTest(TransformersTest):
    def run_script(self, *arguments, **options):
        folder = self.folder()
        outcome = RUNNER.run(folder, [SCRIPT, *arguments], **options)
        self.assertEqual(outcome.code, 0, outcome.output)
        return outcome, *torch.load(folder / "weights.pt")

    def compare(self, recipe):
        _, initial, expected = self.run_script(recipe, "stock")
        plain, _, actual = self.run_script(recipe, "muster")
        # The updates are a thousandth of the weights, so rounding the weights alone causes about 1e-4.
        self.assertLess((actual - expected).norm() / (expected - initial).norm(), 1e-3, plain.output)
        killed, _, weights = self.run_script(recipe, "muster", ranks=2, options=["--detect-ms", "20000"], kills=[KILL])
        self.assertEqual(killed.num_kills, 1)
        self.assertTrue(torch.equal(weights, actual), killed.output)
        return killed.output

    def test_retrieval_with_hard_negatives_keeps_its_batches_whole(self):
        self.assertEqual(self.compare("nli").count("Batches therefore stay whole"), 1)

    def test_ctc_mean_is_split_and_weighted_by_samples(self):
        self.assertNotIn("splitting a batch", self.compare("ctc"))
