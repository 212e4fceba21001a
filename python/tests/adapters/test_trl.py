"""Compares `muster.trl` with TRL's own trainers, and kills its ranks."""

import re
import unittest
from importlib.metadata import version
from pathlib import Path

import pytest
from kills import plan, seeds
from transformers_case import TransformersTest

# The first three depend on the other samples of a batch.
DPO_LOSSES = ["aot", "aot_unpaired", "sft", "sigmoid", "sigmoid_norm", "hinge", "ipo", "exo_pair", "nca_pair", "robust"]
DPO_LOSSES += ["bco_pair", "sppo_hard", "apo_zero", "apo_down", "discopop", "udpo"]
SYNC = {"sync_ref_model": True, "ref_model_sync_steps": 2}
PRECOMPUTE = {"precompute_ref_log_probs": True}
SHARDS = ["--shards", "3"]


def kill(point, step):
    return {"point": point, "step": step, "only_first": True, "whole_rank": False}


@unittest.skipIf(version("trl").startswith("0."), "muster.trl needs TRL 1")
class TrlTest(TransformersTest):
    script = Path(__file__).with_name("trl_script.py")

    def assert_no_warnings(self, result):
        self.assertEqual(re.findall("warning:.*", result.output), [])


class StockTest(TrlTest):
    def compare(self, tolerance=1e-5, **settings):
        """Check the log and the weights. With SGD, they differ by a few rounding errors of float32."""
        actual = self.train(**settings)
        stock = self.train(**{**settings, "stock": True, "trainer": {}})
        self.assertEqual([sorted(entry) for entry in actual.history], [sorted(entry) for entry in stock.history])
        for entry, expected in zip(actual.history, stock.history, strict=True):
            for name, value in entry.items():
                self.assertAlmostEqual(value, expected[name], delta=tolerance * max(1, abs(value)), msg=name)
        self.assertLess(max(abs(a - b) for a, b in zip(actual.weights, stock.weights, strict=True)), tolerance)
        self.assert_no_warnings(actual)
        return actual

    @pytest.mark.full
    def test_sum_of_all_dpo_losses_matches_with_a_synchronized_reference(self):
        self.compare(args={"loss_type": DPO_LOSSES, "label_smoothing": 0.1, **SYNC})

    @pytest.mark.full
    def test_dpo_matches_with_an_adapter_and_precomputed_log_probabilities(self):
        self.compare(variations=["new adapter"], args={"ld_alpha": 0.5, **PRECOMPUTE})

    @pytest.mark.full
    def test_kto_keeps_its_batches_whole_with_surplus_shards(self):
        actual = self.compare(kind="KTO", trainer={"shards": 7})
        self.assertGreater(actual.history[0]["kl"], 0)
        self.assertIn("KL term from each batch of 3 samples", actual.output)

    def test_reward_model_matches(self):
        self.compare(kind="Reward", args={"center_rewards_coefficient": 0.1})

    def test_packed_sft_matches(self):
        self.compare(kind="SFT", args={"packing": True, "max_length": 12, "loss_type": "dft"})

    def test_router_loss_does_not_scale_the_whole_loss(self):
        # The router's loss, with a coefficient of 0.001, is averaged over tokens instead of batches.
        self.compare(kind="SFT", variations=["experts"], tolerance=1e-3)

    def test_checkpoint_restores_a_synchronized_reference(self):
        args = {**SYNC, "save_strategy": "epoch"}
        expected = self.train(args=args)
        self.assert_identical(self.train(args=args, resume=str(expected.folder / "out/checkpoint-2")), expected)


class ErrorsTest(TrlTest):
    def test_other_trainers_and_callbacks_are_refused_by_name(self):
        self.assert_fails("muster.trl does not support RLOOTrainer", kind="RLOO")
        self.assert_fails("muster.trl does not support BEMACallback", variations=["BEMA"])

    def test_callback_may_change_only_a_declared_reference(self):
        self.assert_fails("ref_model.model.embed_tokens.weight is frozen but has", variations=["changes reference"])
        self.assert_no_warnings(self.train(variations=["changes reference", "declares reference"]))


class RanksTest(TrlTest):
    def survive(self, kills, ranks=2, **settings):
        expected = self.train(**settings)
        actual = self.train(ranks=ranks, options=SHARDS, kills=kills, **settings)
        self.assertEqual(actual.num_kills, len(kills), actual.output)
        self.assert_identical(actual, expected)
        self.assert_no_warnings(actual)
        return actual

    def test_synchronized_reference_survives_kills(self):
        self.survive([kill("update", 2), kill("forward", 3)], ranks=1, args=SYNC)

    @pytest.mark.full
    def test_reference_adapter_survives_seeded_kills(self):
        for seed in seeds(1):
            with self.subTest(seed=seed):
                kills = plan(seed, {"forward": 2, "update": 3}, count=2)
                self.survive(kills, kind="KTO", variations=["trained adapter"])

    @pytest.mark.full
    def test_each_rank_precomputes_for_a_dataset_in_memory(self):
        self.survive([], kind="KTO", args=PRECOMPUTE)

    @pytest.mark.full
    def test_ranks_and_restarts_share_the_cache_of_a_dataset_in_files(self):
        actual = self.survive([kill("forward", 1)], args=PRECOMPUTE, variations=["files"])
        # There are five training batches and two validation batches.
        self.assertEqual(actual.output.count("PRECOMPUTING"), 7, actual.output)

    @pytest.mark.full
    def test_another_reference_or_loss_is_another_experiment(self):
        job = {"folder": self.folder(), "ranks": 1, "options": SHARDS}
        self.train(**job)
        self.assert_fails("belong to another experiment", reference_seed=2, **job)
        self.assert_fails("belong to another experiment", args={"beta": 0.2}, **job)
        longer = {"num_train_epochs": 3}
        self.assert_fails("different frozen weights (ref_model.", reference_seed=2, args=longer, **job)
        self.assertIn("beta changed from 0.1 to 0.2", self.train(args={"beta": 0.2, **longer}, **job).output)
