"""Compares `muster.trl.GRPOTrainer` with TRL's own, given the same random draws, and kills its ranks."""

import re
import unittest
from importlib.metadata import version
from pathlib import Path

import pytest
from kills import plan, seeds
from transformers_case import TransformersTest

# With SGD, the two trainers differ by a few rounding errors of float32.
TOLERANCE = 1e-5
# TRL averages these over each batch, so they depend on which completions share one.
BATCH_METRICS = ("entropy", "kl")
EVALUATION = {"eval_strategy": "steps", "eval_steps": 2}


@unittest.skipIf(version("trl").startswith("0."), "muster.trl needs TRL 1")
class GrpoTest(TransformersTest):
    script = Path(__file__).with_name("grpo_script.py")

    def compare(self, args, stock_args=(), variations=(), ignored=BATCH_METRICS, warning=None, **trainer):
        variations = ["same draws", *variations]
        actual = self.train(args=args, variations=variations, trainer=trainer)
        stock = self.train(args={**args, **dict(stock_args)}, variations=variations, stock=True)
        for entry, expected in zip(actual.history + actual.table, stock.history + stock.table, strict=True):
            self.assertEqual(entry.keys(), {name for name, value in expected.items() if value is not None})
            for name, value in entry.items():
                if not name.startswith(ignored) and repr(value) != repr(expected[name]):
                    self.assertAlmostEqual(value, expected[name], delta=TOLERANCE * max(1, abs(value)), msg=name)
        self.assertLess(max(abs(a - b) for a, b in zip(actual.weights, stock.weights, strict=True)), TOLERANCE)
        self.assertGreater(max(entry.get("grad_norm", 0) for entry in actual.history), 0.01)
        self.assertEqual(re.findall(r"warning: (\w+)", actual.output), [warning] if warning else [], actual.output)
        return actual


class StockTest(GrpoTest):
    def test_defaults_match(self):
        self.compare({}, variations=["defaults"], ignored=())

    @pytest.mark.full
    def test_rewards_evaluation_and_completions_match_with_uneven_shards(self):
        args = {"beta": 0.1, "reward_weights": [1, 2, 0.5], "log_completions": True, **EVALUATION}
        actual = self.compare(args, variations=["reward model", "chat"], shards=2)
        self.assertEqual(len(actual.table), 3 * 12)

    @pytest.mark.full
    def test_other_losses_match(self):
        for loss_type in ("cispo", "vespo", "grpo", "dr_grpo", "sapo", "luspo"):
            with self.subTest(loss_type):
                self.compare({"loss_type": loss_type, "max_steps": 1})

    def test_bnpo_matches_with_the_same_batches(self):
        # The stock trainer then forms its batches within each group, and also computes its statistics there.
        args = {"loss_type": "bnpo", "beta": 0.1, "entropy_coef": 0.1, "max_steps": 1}
        self.compare(args, {"steps_per_generation": 2}, ["trained adapter"], ignored=("reward", "completions", "epoch"))

    def test_steps_and_shards_whose_completions_are_all_masked_match(self):
        args = {"mask_truncated_completions": True, "max_completion_length": 1, "max_steps": 4}
        actual = self.compare({**args, "num_generations": 2, "gradient_accumulation_steps": 2})
        self.assertIn(1.0, [entry.get("completions/clipped_ratio") for entry in actual.history])

    @pytest.mark.full
    def test_global_batch_of_a_stream_matches_with_an_adapter(self):
        args = {"beta": 0.1, "per_device_train_batch_size": 4, "num_generations": 2, "gradient_accumulation_steps": 1}
        self.compare(args, {"gradient_accumulation_steps": 3}, ["stream", "new adapter"], global_batch_size=12)

    def test_options_that_need_the_whole_step_match_and_warn(self):
        args = {"scale_rewards": "batch", "top_entropy_quantile": 0.5, "entropy_coef": 0.1, "max_steps": 1}
        self.compare(args, ignored=(), warning="scale_rewards")

    def test_router_loss_matches_and_warns(self):
        args = {"router_aux_loss_coef": 0.1, "max_steps": 1}
        self.compare(args, variations=["experts"], ignored=(), warning="router_aux_loss_coef")

    def test_unsupported_options_are_refused_by_name(self):
        options = {
            "use_transformers_continuous_batching": True,
            "use_vllm": True,
            "use_adaptive_entropy": True,
            "num_iterations": 2,
            "steps_per_generation": 12,
            "generation_batch_size": 4,
            "cache_implementation": "static",
            "loss_type": "new",
        }
        arguments = {"tools": [1], "rollout_func": 1, "environment_factory": 1, "global_batch_size": 6}
        refused = [({name: value}, {}) for name, value in options.items()]
        refused += [({}, {name: value}) for name, value in arguments.items()]
        messages = re.findall("REFUSED.*", self.train(refused=refused, args={"max_steps": 1}).output)
        for name, message in zip([*options, *arguments], messages, strict=True):
            self.assertIn(name, message)


class RanksTest(GrpoTest):
    def test_kills_and_checkpoints_give_one_hash(self):
        args = {"beta": 0.1, "sync_ref_model": True, "ref_model_sync_steps": 2, "log_completions": True, **EVALUATION}
        args.update(max_steps=5, optim="adamw_torch", gradient_checkpointing=True, save_strategy="steps", save_steps=3)
        settings = {"args": args, "dropout": 0.1}
        expected = self.train(**settings)
        self.assertEqual(self.train(expected.folder, resume="out/checkpoint-3", **settings).digest, expected.digest)
        for seed in seeds(1):
            with self.subTest(seed=seed):
                kills = plan(seed, {"reward": 3, "forward": 3, "update": 4, "evaluation": 2})
                actual = self.train(ranks=3 - seed % 3, options=["--shards", "3"], kills=kills, **settings)
                self.assertEqual((actual.num_kills, re.findall("warning:.*", actual.output)), (len(kills), []))
                self.assert_identical(actual, expected)
