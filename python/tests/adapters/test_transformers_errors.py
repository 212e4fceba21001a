"""Checks the errors and warnings of `muster.transformers`."""

import subprocess
import sys

import pytest
import transformers
from muster._adapter.profile import Profile
from muster._checks.versions import warn_if_untested
from muster.transformers import Trainer, TrainerMixin, _history
from script_runner import TIMEOUT_S
from transformers_case import SCRIPT, TransformersTest, checkpoints


class OptionsTest(TransformersTest):
    def arguments(self, **changes):
        args = transformers.TrainingArguments(self.folder(), use_cpu=True, report_to="none")
        # Creating the arguments with these values would need packages that are not installed.
        vars(args).update(changes)
        return args

    def test_unsupported_arguments_are_refused_by_name(self):
        values = {"deepspeed": "zero.json", "fsdp": ["full_shard"], "auto_find_batch_size": True, "optim": "lomo"}
        for name, value in values.items():
            with self.subTest(name), self.assertRaisesRegex(ValueError, f"does not support {name}.*torchrun"):
                Trainer(args=self.arguments(**{name: value}))

    def test_trainers_with_their_own_loop_are_refused_by_name(self):
        import trl

        class Custom(Trainer):
            def _maybe_log_save_evaluate(self):
                pass

        with self.assertRaisesRegex(ValueError, "replacing Custom._maybe_log_save_evaluate"):
            Custom()
        with self.assertRaisesRegex(ValueError, "TRL's RewardTrainer"):
            type("Tuner", (TrainerMixin, trl.RewardTrainer), {})()

    def test_global_batch_must_consist_of_whole_batches(self):
        for size in (12, 0, -8, 8.5, "many"):
            with self.subTest(size), self.assertRaisesRegex(ValueError, r"global_batch_size must be .* \(8\)"):
                Trainer(args=self.arguments(), global_batch_size=size)

    def test_only_versions_outside_the_range_get_a_warning(self):
        with self.assertLogs("muster") as logs:
            for version in ("4.56.2", "4.57.0", "5.3.0.dev0", "5.27.9", "5.28.0", "6.0.0rc1"):
                warn_if_untested("package", version, "4.57", "5.27")
        self.assertEqual([line.split()[2] for line in logs.output], ["4.56.2", "5.28.0", "6.0.0rc1"])

    def test_long_history_keeps_its_latest_entries(self):
        entries = [{"step": step, "text": "x" * 100_000, "train_runtime": 1.0} for step in range(50)]
        with self.assertLogs("muster") as logs:
            entries_kept = _history.PackedHistory(Profile()).unpack(_history.PackedHistory(Profile()).pack(entries))
        self.assertIn("log_history exceeds 4 MiB", logs.output[0])
        self.assertEqual(entries_kept, [{"step": step, "text": "x" * 100_000} for step in range(30, 50)])


class BadInputTest(TransformersTest):
    def test_distributed_sampler_is_refused(self):
        self.assert_fails("DistributedSampler gives each rank its own samples", variations=["DistributedSampler"])

    def test_missing_checkpoint_is_refused(self):
        self.assert_fails("out has no checkpoint", train={"resume_from_checkpoint": True})
        self.assert_fails("cannot resume from nowhere", train={"resume_from_checkpoint": "nowhere"})

    def test_undeclared_unfreezing_is_refused(self):
        self.assert_fails("to the trainer as unfreeze=[", callbacks=["Unfreezes"], variations=["frozen"])

    @pytest.mark.full
    def test_second_call_of_train_is_refused_on_ranks(self):
        self.assert_fails("train() can be called only once", ranks=1, options=["--shards", "2"], variations=["twice"])

    def test_stopping_an_epoch_is_refused(self):
        self.assert_fails("control.should_epoch_stop in the middle of an epoch", callbacks=["StopsEpoch"])

    def test_callback_with_a_counter_gets_no_warning(self):
        self.assertNotIn("warning:", self.train(callbacks=["Counts"]).output)

    @pytest.mark.full
    def test_torchrun_is_refused_with_advice(self):
        command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", SCRIPT, "{}"]
        outcome = subprocess.run(command, cwd=self.folder(), capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertNotEqual(outcome.returncode, 0, outcome.stderr)
        self.assertIn("`muster run` instead of torchrun", outcome.stderr)


@pytest.mark.full
class BadCallbackTest(TransformersTest):
    def assert_fails_without_damage(self, callback, message):
        """Check that the job fails, and that it produces the correct result once the callback is removed."""
        folder = self.folder()
        ranks = {"ranks": 2, "options": ["--shards", "2"]}
        self.assert_fails(message, folder, callbacks=[callback], **ranks)
        self.assertEqual(checkpoints(folder), [4])
        expected = self.train()
        self.assert_identical(self.train(train={"resume_from_checkpoint": str(folder / "out/checkpoint-4")}), expected)
        self.assertEqual(self.train(folder, **ranks).digest, expected.digest)

    def test_callback_that_stops_one_rank(self):
        self.assert_fails_without_damage("StopsFirstRank", "only rank 0 of 2 stopped training after step 5")

    def test_corrected_callback_repeats_only_the_part_that_stopped_one_rank(self):
        ranks = {"ranks": 2, "options": ["--shards", "2", "--json"]}
        for callback, message, saved_step, corrected in [
            ("StopsFirstRank", "only rank 0 of 2 stopped training after step 5", 4, ["StopsAllRanks"]),
            ("StopsSecondRankAfterEvaluation", "only rank 1 of 2 stopped training after step 8", 8, []),
        ]:
            with self.subTest(callback):
                folder = self.folder()
                outcome = self.assert_fails(message, folder, callbacks=[callback], **ranks)
                self.assertEqual(outcome.steps("checkpoint"), [saved_step], outcome.output)
                self.assert_identical(self.train(folder, callbacks=corrected, **ranks), self.train(callbacks=corrected))

    def test_stop_on_one_rank_saves_nothing_without_a_copy_of_the_state(self):
        folder = self.folder()
        ranks = {"ranks": 2, "options": ["--shards", "2", "--json", "--copy-state", "never"]}
        outcome = self.assert_fails("only rank 0 of 2 stopped training", folder, callbacks=["StopsFirstRank"], **ranks)
        self.assertEqual(outcome.steps("checkpoint"), [], outcome.output)
        self.assert_identical(self.train(folder, **ranks), self.train())

    def test_callback_that_logs_on_one_rank(self):
        self.assert_fails_without_damage("LogsOnFirstRank", "the ranks disagree on the trainer's state after step 5")

    def test_callback_state_that_cannot_be_serialized(self):
        self.assert_fails_without_damage("ExportsPath", "the state of the callback ExportsPath cannot be saved")
