"""Runs `muster.transformers` under `muster run` and kills ranks. Rank 0 writes the files."""

import json
import re
from collections import Counter

import pytest
from kills import plan, seeds
from transformers_case import RUNNER, SCRIPT, TransformersTest, checkpoints

# A run with dropout and every stateful feature. It stops early, after 24 of 30 steps.
ALL_FEATURES = {
    "dropout": 0.1,
    "callbacks": ["Events", "EarlyStopping", "Tracker"],
    "variations": ["checks output_dir", "finds checkpoint"],
    "args": {
        "gradient_accumulation_steps": 3,
        "num_train_epochs": 6,
        "logging_steps": 2,
        "eval_steps": 6,
        "save_steps": 6,
        "save_total_limit": 2,
        "metric_for_best_model": "loss",
        "load_best_model_at_end": True,
    },
}
LAST_STEPS = {"forward": 22, "update": 22, "evaluation": 18, "on_evaluate": 18, "save": 18, "on_save": 18}


def kill(point, step, whole_rank=False):
    return {"point": point, "step": step, "only_first": True, "whole_rank": whole_rank}


class RanksTest(TransformersTest):
    @pytest.mark.full
    def test_seeded_kills_give_one_hash_on_any_number_of_ranks(self):
        expected = self.train(**ALL_FEATURES)
        self.assertEqual((expected.step, checkpoints(expected.folder)), (24, [18, 24]))
        self.assertEqual(expected.best, "out/checkpoint-24")
        for seed in seeds(1):
            for ranks in (1, 2, 3):
                with self.subTest(seed=seed, ranks=ranks):
                    kills = plan(seed * 3 + ranks, LAST_STEPS)
                    actual = self.train(ranks=ranks, options=["--shards", "3"], kills=kills, **ALL_FEATURES)
                    self.assertEqual(actual.num_kills, len(kills), actual.output)
                    self.assert_identical(actual, expected)
                    self.assertEqual(set(re.findall(r"WEIGHTS (\w+)", actual.output)), {expected.digest})
                    self.assertEqual(checkpoints(actual.folder), [18, 24], actual.output)
                    self.assertEqual(actual.best, expected.best)
                    self.assertEqual(re.findall("warning:.*", actual.output), [])
                    self.assertEqual(list(actual.folder.glob("out/_partial*")), [])
                    logged = set((actual.folder / "tracker").read_text().split()) - {"open"}
                    self.assertEqual(logged, {str(step) for step in range(2, 25, 2)}, actual.output)

    @pytest.mark.full
    def test_state_on_the_device_and_a_sharded_optimizer_survive_kills(self):
        settings = {"dropout": 0.1, "args": {"gradient_accumulation_steps": 3, "save_only_model": True}}
        expected = self.train(**settings)
        options = ["--shards", "3"]
        for option in ("--state-location=device", "--shard-optimizer"):
            with self.subTest(option):
                kills = [kill("forward", 3), kill("update", 8, True)][: 1 if "shard" in option else 2]
                actual = self.train(ranks=3, options=[*options, option], kills=kills, **settings)
                self.assertEqual((actual.num_kills, re.findall("warning:.*", actual.output)), (len(kills), []))
                self.assert_identical(actual, expected)
        self.assert_fails("set save_only_model=True", ranks=2, options=[*options, "--shard-optimizer"])

    @pytest.mark.full
    def test_script_is_relaunched_and_only_one_rank_writes(self):
        settings = {"callbacks": ["Events", "Tracker"], "args": {"report_to": "tensorboard"}}
        expected = self.train(**settings)
        actual = self.train(ranks=2, **settings)
        self.assertIn("starting it again with --shards 2", actual.output)
        self.assertIn("to match torchrun with 2 processes, set MUSTER_GLOBAL_BATCH_SIZE=16", actual.output)
        self.assert_identical(actual, expected)
        self.assertEqual(actual.events, expected.events)
        self.assertEqual(Counter(re.findall(r"process_index (\d)", actual.output)), {"0": 1, "1": 1})
        for name in ("tracker", "preprocessed"):
            self.assertEqual((actual.folder / name).read_text(), (expected.folder / name).read_text())
        # The stock callback opens a second file for the evaluation after training.
        num_files = [len(list(result.folder.rglob("events.out.tfevents.*"))) for result in (actual, expected)]
        self.assertEqual(num_files[0], num_files[1])
        self.assertGreater(num_files[0], 0)

    @pytest.mark.full
    def test_metrics_reach_the_events_of_the_job(self):
        actual = self.train(ranks=2, options=["--shards", "2", "--json"], model="bert")
        events = [json.loads(line) for line in actual.output.splitlines() if line.startswith('{"')]
        steps = [(event["loss"], event["learning_rate"]) for event in events if event["event"] == "step"]
        self.assertEqual(
            steps, [(entry["loss"], entry["learning_rate"]) for entry in actual.history if "loss" in entry]
        )
        # Every job has this event at its last step, without metrics if the program did not evaluate.
        losses = [event["metrics"]["loss"] for event in events if event["event"] == "evaluated" and event["metrics"]]
        self.assertEqual(losses, [entry["eval_loss"] for entry in actual.history if "eval_loss" in entry])

    @pytest.mark.full
    def test_validation_batches_are_divided_among_the_ranks(self):
        actual = self.train(ranks=2, options=["--shards", "2"], variations=["counts batches"], args={"max_steps": 4})
        # There are five batches, and each rank measures the outputs of one before training.
        counts = Counter(re.findall(r"VALIDATION BATCH on (\d)", actual.output))
        self.assertEqual(sorted(counts.values()), [3, 4], actual.output)

    @pytest.mark.full
    def test_no_checkpoint_is_lost_with_the_first_rank(self):
        expected = self.train()
        for ranks, kills in ((1, [kill("save", 4)]), (2, [kill("save", 4, True)]), (3, [kill("save", 14, True)])):
            with self.subTest(ranks=ranks):
                actual = self.train(ranks=ranks, options=["--shards", "3"], kills=kills, trainer={"shards": 3})
                self.assertEqual((actual.num_kills, checkpoints(actual.folder)), (1, [4, 8, 12, 14]), actual.output)
                self.assertEqual(len(list(actual.folder.glob("announced-*"))), 4)
                for step in (4, 14):
                    files = [
                        {path.name for path in result.folder.glob(f"out/checkpoint-{step}/*")}
                        for result in (actual, expected)
                    ]
                    self.assertEqual(*files)

    @pytest.mark.full
    def test_new_first_rank_discards_the_changes_of_on_train_begin(self):
        settings = {"callbacks": ["Freezes", "Unfreezes"]}
        expected = self.train(**settings)
        for kills in ([kill("update", 6, True)], [kill("forward", 6, True)], [kill("update", 2), kill("update", 6)]):
            with self.subTest(kills):
                actual = self.train(ranks=2, options=["--shards", "2"], kills=kills, **settings)
                self.assertEqual(actual.num_kills, len(kills))
                self.assert_identical(actual, expected)

    @pytest.mark.full
    def test_code_after_training_completes_if_the_first_rank_is_killed(self):
        actual = self.train(ranks=2, options=["--shards", "2"], kills=[kill("after", 1, True)])
        self.assertEqual(actual.num_kills, 1)
        self.assert_identical(actual, self.train())
        self.assertTrue((actual.folder / "out/model.safetensors").is_file())

    @pytest.mark.full
    def test_restart_before_the_first_checkpoint_accepts_the_files_of_its_run(self):
        settings = {"variations": ["checks output_dir"], "args": {"report_to": "tensorboard"}}
        actual = self.train(ranks=1, options=["--shards", "2"], kills=[kill("forward", 2)], **settings)
        self.assertEqual((actual.num_kills, actual.step), (1, 14))

    @pytest.mark.full
    def test_other_trainers_and_data_survive_kills(self):
        workers = {"args": {"dataloader_num_workers": 1, "eval_on_start": True, "neftune_noise_alpha": 5}}
        stream = {"variations": ["stream"], "args": {"max_steps": 12}}
        scaler = {"variations": ["scaler"]}
        bf16 = {"variations": ["bf16 weights"]}
        kills = [kill("forward", 3), kill("evaluation", 4), kill("update", 9)]
        for settings in ({"model": "lora"}, {"model": "t5"}, {"model": "sft"}, workers, stream, scaler, bf16):
            with self.subTest(**settings):
                actual = self.train(ranks=2, options=["--shards", "2"], kills=kills, dropout=0.1, **settings)
                self.assertGreaterEqual(actual.num_kills, 2)
                self.assert_identical(actual, self.train(dropout=0.1, **settings))

    def test_run_that_resumed_from_a_checkpoint_survives_kills(self):
        expected = self.train(dropout=0.1)
        train = {"resume_from_checkpoint": str(expected.folder / "out/checkpoint-4")}
        kills = [kill("forward", 6), kill("update", 9, True)]
        actual = self.train(ranks=2, options=["--shards", "2"], kills=kills, dropout=0.1, train=train)
        self.assertEqual(actual.num_kills, 2)
        self.assert_identical(actual, expected)

    @pytest.mark.full
    def test_checkpoint_found_after_losing_all_ranks_keeps_its_early_stop(self):
        actual = self.train(ranks=1, options=["--shards", "3"], kills=[kill("on_save", 24, True)], **ALL_FEATURES)
        self.assertIn("resuming from out/checkpoint-24", actual.output)
        expected = self.train(**ALL_FEATURES)
        self.assert_identical(actual, expected)
        self.assertEqual(actual.events, expected.events)

    @pytest.mark.full
    def test_completed_job_continues_with_more_epochs(self):
        constant = {"lr_scheduler_type": "constant", "eval_strategy": "no"}
        folder = self.folder()
        self.train(folder, ranks=2, options=["--shards", "2"], args={**constant, "num_train_epochs": 1})
        actual = self.train(folder, ranks=1, options=["--shards", "2"], args=constant)
        self.assert_identical(actual, self.train(args=constant))

    @pytest.mark.full
    def test_bench_leaves_the_checkpoints_of_the_real_job_alone(self):
        settings = {"with": ["finds checkpoint"], "args": {"save_steps": 2, "save_total_limit": 1}}
        (saved := self.folder() / "out/checkpoint-1").mkdir(parents=True)
        report = RUNNER.bench(saved.parents[1], [SCRIPT, json.dumps(settings)], ["--nproc=2"])
        self.assertEqual(report["checkpoints"], 1)
        self.assertEqual(list(saved.parent.iterdir()), [saved])
