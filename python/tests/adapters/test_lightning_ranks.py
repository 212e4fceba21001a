"""Runs `lightning_script.py` on ranks, and kills them. `KILL_SEEDS=0:50` selects the seeds."""

import csv
import json
import os
import tempfile
import unittest
from pathlib import Path

import pytest
from kills import plan, seeds
from script_runner import ScriptRunner

SCRIPT = Path(__file__).with_name("lightning_script.py")
POINTS = {"forward": 14, "update": 15, "validation": 15, "validation end": 15, "save": 15}


class Ranks(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.runner = ScriptRunner("torch", "lightning.pytorch", "torch.utils.tensorboard")
        cls.root = Path(cls.enterClassContext(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        cls.expected, _ = cls.train(cls.root / "plain")

    @classmethod
    def train(cls, folder, *variations, ranks=0, options=("--shards", "4"), kills=()):
        (folder / "result.json").unlink(missing_ok=True)
        outcome = cls.runner.run(folder, [SCRIPT, *variations], ranks, options, kills)
        assert outcome.code == 0, outcome.output
        assert outcome.num_kills > 0 or not kills, outcome.output
        return json.loads((folder / "result.json").read_text()), outcome

    def folder(self, name=""):
        return self.root / f"{self.id()}{name}"

    def kill(self, point, step, whole_rank=False):
        return {"point": point, "step": step, "only_first": True, "whole_rank": whole_rank}

    def logged_steps(self, folder):
        with open(folder / "lightning_logs/version_0/metrics.csv") as file:
            return {int(row["step"]) for row in csv.DictReader(file) if row["loss_step"]}

    @pytest.mark.full
    def test_results_and_files_are_identical_despite_kills(self):
        self.assertEqual(self.expected["step"], 15)
        for seed in seeds(1):
            for ranks in map(int, os.environ.get("KILL_RANKS", "1,2,3").split(",")):
                with self.subTest(seed=seed, ranks=ranks):
                    folder = self.folder(f"-{seed}-{ranks}")
                    kills = plan(seed, POINTS)
                    result, outcome = self.train(folder, ranks=ranks, kills=kills)
                    self.assertEqual(result, self.expected, outcome.output)
                    self.assertGreater(outcome.num_kills, 0)
                    self.assertEqual(os.listdir(folder / "lightning_logs"), ["version_0"])
                    self.assertEqual(list(folder.rglob("*.partial")), [])
                    print(f"seed {seed}, {ranks} ranks, {outcome.num_kills} kills: {result['weights']}", flush=True)

    @pytest.mark.full
    def test_state_on_the_device_survives_kills_and_can_be_sharded(self):
        kills = [self.kill("forward", 4), self.kill("validation", 10, whole_rank=True)]
        options = ["--shards", "4"]
        result, outcome = self.train(self.folder(), ranks=3, options=[*options, "--state-location=device"], kills=kills)
        self.assertEqual((result, outcome.num_kills), (self.expected, 2), outcome.output)
        self.assertNotRegex(outcome.output, "copied to the host|cannot overlap")
        options.append("--shard-optimizer")
        result, _ = self.train(self.folder("sharded"), "weights_only", ranks=3, options=options, kills=kills[:1])
        self.assertEqual(result["weights"], self.expected["weights"])
        outcome = self.runner.run(self.folder("refused"), [SCRIPT], 2, options)
        self.assertNotEqual(outcome.code, 0, outcome.output)
        self.assertIn("pass ModelCheckpoint(save_weights_only=True)", outcome.output)

    def test_new_first_rank_appends_to_log_files_after_a_launch_without_shards(self):
        folder = self.folder()
        kills = [self.kill("save", 6, whole_rank=True), self.kill("validation end", 10)]
        result, outcome = self.train(folder, "tensorboard", "workers=1", ranks=2, options=(), kills=kills)
        self.assertEqual((result, outcome.num_kills), (self.expected, 2), outcome.output)
        self.assertEqual([os.listdir(folder / name) for name in ("lightning_logs", "board")], [["version_0"]] * 2)
        self.assertEqual((folder / "prepared").read_text(), "once\n")
        # Only the row for the step in which rank 0 was killed may be missing.
        self.assertLessEqual(set(range(15)) - {5}, self.logged_steps(folder))

    @pytest.mark.full
    def test_row_that_a_callback_has_logged_survives_a_kill(self):
        self.train(self.folder(), "rates", ranks=1, kills=[self.kill("forward", 7)])
        with open(self.folder() / "lightning_logs/version_0/metrics.csv") as file:
            rows = [row for row in csv.DictReader(file) if not row["epoch"]]
        self.assertEqual([row["step"] for row in rows], ["0", "5", "10"])

    @pytest.mark.full
    def test_moving_averages_hyperparameters_and_dataset_settings_survive_a_restart(self):
        expected, _ = self.train(self.folder("plain"), "averages=all", "epochs=2")
        result, outcome = self.train(
            self.folder(), "averages=all", "epochs=2", ranks=2, kills=[self.kill("forward", 7)]
        )
        self.assertEqual((result, outcome.num_kills), (expected, 1), outcome.output)
        self.assertNotRegex(outcome.output, r"warning: (MovingAverages|Averaged|Timing)")
        self.assertRegex(outcome.output, "Curriculum.num_reads .* depends on which batches")
        # The run resumes even though the callback whose attributes it saved has been removed.
        self.assertEqual(self.train(self.folder(), "averages=module", "epochs=3", ranks=1)[0]["step"], 15)

    @pytest.mark.full
    def test_resumed_run_keeps_its_folder_and_fresh_run_gets_the_next(self):
        folder = self.folder()
        self.train(folder, "epochs=1", ranks=2)
        self.assertEqual(self.train(folder, ranks=1)[0], self.expected)
        self.assertEqual(self.logged_steps(folder), set(range(15)))
        self.train(folder, "epochs=1", ranks=2, options=("--shards", "4", "--fresh"))
        self.assertEqual(sorted(os.listdir(folder / "lightning_logs")), ["version_0", "version_1"])

    @pytest.mark.full
    def test_restart_ignores_that_the_run_has_overwritten_its_ckpt_path(self):
        results = []
        for ranks, kills in [(0, []), (2, [self.kill("forward", 12), self.kill("after fit", 0)])]:
            folder = self.folder(ranks)
            self.train(folder, "last", "epochs=1")
            result, outcome = self.train(folder, "last", ranks=ranks, kills=kills)
            self.assertEqual(outcome.num_kills, len(kills))
            results.append(result)
        self.assertEqual(*results)

    @pytest.mark.full
    def test_run_that_has_stopped_early_ends_again_with_the_same_results(self):
        # The script reads the plan of its kills, so another plan would change the job.
        for ranks in (1, 2):
            result, _ = self.train(self.folder(), ranks=ranks, kills=[self.kill("after fit", 0)])
            self.assertEqual(result["metrics"], self.expected["metrics"])

    @pytest.mark.full
    def test_run_that_has_stopped_early_continues_with_more_epochs(self):
        self.train(self.folder(), ranks=2)
        # EarlyStopping keeps its wait count, so it stops the run after the next epoch.
        self.assertEqual(self.train(self.folder(), "epochs=10", ranks=2)[0]["step"], 20)

    @pytest.mark.full
    def test_stop_on_one_rank_is_an_error_and_the_corrected_run_resumes(self):
        # An epoch has five steps. The hooks from validation_end on follow the update of step 10.
        for where, message, saved_step, *others in [
            ("train_batch_end:7:0", "only rank 0 of 2 stopped training after step 7", 6),
            ("train_batch_end:7:1", "only rank 1 of 2 stopped training after step 7", 6),
            ("train_batch_end:7:0", "only rank 0 of 2 stopped training after step 7", 6, "min_epochs=3"),
            ("train_batch_end:10:0", "only rank 0 of 2 stopped training after step 10", 9),
            ("validation_end:10:1", "only rank 1 of 2 stopped training after step 10", 10),
            ("train_epoch_end:10:0", "only rank 0 of 2 stopped training after step 10", 10),
            ("train_start:0:0", "only some ranks stopped training before step 1", None),
            ("train_epoch_start:5:0", "only some ranks stopped training before step 6", 5),
            ("train_epoch_start:5:1", "only some ranks stopped training before step 6", 5),
        ]:
            with self.subTest(where, others=others):
                folder = self.folder(f"{where}{others}")
                options = ("--shards", "4", "--json")
                outcome = self.runner.run(folder, [SCRIPT, f"stop_alone={where}", *others], 2, options)
                saved_steps = [saved_step] if saved_step else []
                self.assertEqual((outcome.code, outcome.steps("checkpoint")), (1, saved_steps), outcome.output)
                self.assertIn(message, outcome.events("finished")[0]["reason"])
                result, _ = self.train(folder, *others, ranks=2)
                self.assertEqual(result["weights"], self.expected["weights"])
                # A run without a checkpoint starts another log folder.
                if saved_step:
                    self.assertEqual(result, self.expected)

    @pytest.mark.full
    def test_bench_leaves_no_logs_or_checkpoints(self):
        (folder := self.root / "bench").mkdir()
        report = self.runner.bench(folder, [SCRIPT, "tensorboard"], ["--nproc=2"])
        self.assertEqual(report["checkpoints"], 1)
        self.assertEqual(os.listdir(folder), [])
