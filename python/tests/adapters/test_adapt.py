"""`muster run --adapt` gives an unchanged Transformers script the meaning that it has under torchrun."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import transformers
from launcher import MUSTER
from local_cluster import Cluster, private_environment
from script_runner import TIMEOUT_S
from transformers_case import RUNNER, TransformersTest
from warm_python import warm_python

SCRIPT = Path(__file__).with_name("transformers_unchanged.py")
HINT = "note: with `muster run --adapt`"
# Transformers 4 rounds the logged loss to four digits. Otherwise only the order of sums differs.
TOLERANCE = 1e-4 if transformers.__version__.startswith("4.") else 2e-6


def kill(point, step):
    return {"point": point, "step": step, "only_first": True, "whole_rank": False}


class AdaptTest(TransformersTest):
    def train(self, *flags, ranks=1, kills=(), folder=None, script=SCRIPT, **settings):
        folder = folder or self.folder()
        outcome = RUNNER.run(folder, [script, json.dumps(settings)], ranks, [*flags, "--detect-ms=20000"], kills)
        self.output = outcome.output
        self.assertEqual((outcome.code, outcome.num_kills), (0, len(kills)), self.output)
        return torch.load(folder / "result")

    def run_command(self, *command, folder=None, options=(), kills=()):
        """Run a command that is not a preloaded Python, and return its exit code."""
        folder = folder or self.folder()
        variables = {"MUSTER_STATE": str(folder / "state"), "KILLS": json.dumps(kills), "KILLS_FOLDER": str(folder)}
        command = [MUSTER, "run", "--adapt", "--detect-ms=20000", *options, "--", *command]
        settings = {"cwd": folder, "env": os.environ | variables, "timeout": TIMEOUT_S}
        result = subprocess.run(command, capture_output=True, text=True, **settings)
        self.output = result.stdout + result.stderr
        self.assertEqual(len(list(folder.glob("kill-*"))), len(kills), self.output)
        return result.returncode


class StockTest(AdaptTest):
    def assert_matches_stock(self, **settings):
        expected = self.train("--max-restarts=0", ranks=2, **settings)
        self.assertEqual(self.output.count(HINT), 1)
        actual = self.train("--adapt", "--shards=2", **settings)
        torch.testing.assert_close(actual, expected, atol=TOLERANCE, rtol=TOLERANCE)
        self.assertNotRegex(self.output, f"warning:|{HINT}")

    @pytest.mark.full
    def test_subclass_matches_two_processes(self):
        self.assert_matches_stock()

    @pytest.mark.full
    def test_labels_are_counted_per_process_if_the_script_asks_for_it(self):
        self.assert_matches_stock(average_tokens_across_devices=False, dataloader_drop_last=True)

    @pytest.mark.full
    def test_loss_that_ignores_the_number_of_labels(self):
        self.assert_matches_stock(trainer="SummedMeans")

    @pytest.mark.full
    def test_stream(self):
        self.assert_matches_stock(stream=True, max_steps=3)

    @pytest.mark.full
    def test_trainers_of_trl_and_sentence_transformers(self):
        for name in ("sft", "dpo", "sentences"):
            with self.subTest(name):
                script = SCRIPT.with_name("libraries_unchanged.py")
                expected = self.train("--max-restarts=0", ranks=2, script=script, name=name)
                actual = self.train("--adapt", "--shards=2", script=script, name=name)
                torch.testing.assert_close(actual, expected, atol=TOLERANCE, rtol=TOLERANCE)
                killed = self.train("--adapt", ranks=2, kills=[kill("step", 2)], script=script, name=name)
                torch.testing.assert_close(killed, actual, atol=0, rtol=0)

    @pytest.mark.full
    def test_grpo_survives_a_kill(self):
        pytest.importorskip("muster.trl", exc_type=ImportError)
        settings = {"script": SCRIPT.with_name("libraries_unchanged.py"), "name": "grpo"}
        expected = self.train("--adapt", "--shards=2", **settings)
        self.assertRegex(self.output, "global batch size 8 .* in 2 shards of 4,")
        killed = self.train("--adapt", ranks=2, kills=[kill("step", 2)], **settings)
        torch.testing.assert_close(killed, expected, atol=0, rtol=0)

    @pytest.mark.full
    def test_checkpoint_of_the_stock_trainer_continues(self):
        folder = self.folder()
        expected = self.train("--torchrun", ranks=2, folder=folder)
        self.assertNotIn(HINT, self.output)
        actual = self.train("--adapt", ranks=2, resume=str(folder / "out/checkpoint-3"))
        torch.testing.assert_close(actual, expected, atol=TOLERANCE, rtol=TOLERANCE)


class RanksTest(AdaptTest):
    def test_job_keeps_its_batch_through_kills_and_on_other_ranks(self):
        settings = {"dropout": 0.2, "lr_scheduler_type": "constant"}
        expected = self.train("--adapt", "--shards=2", **settings)
        folder = self.folder()
        self.train("--adapt", ranks=2, folder=folder, kills=[kill("step", 2)], num_train_epochs=1, **settings)
        self.assertEqual(self.output.count("after training"), 1)
        actual = self.train("--adapt", ranks=3, folder=folder, kills=[kill("end", 0)], **settings)
        self.assertIn("using only 2 of the 3 ranks", self.output)
        torch.testing.assert_close(actual, expected, atol=0, rtol=0)

    @pytest.mark.full
    def test_submitted_job_keeps_the_batch_of_its_first_submission(self):
        expected = self.train("--adapt", "--shards=2", lr_scheduler_type="constant")
        folder = self.folder()
        cluster = self.enterContext(Cluster([MUSTER], private_environment(self.folder()), folder, timeout_s=TIMEOUT_S))
        cluster.up("--workers=2")
        for ranks, epochs in ((2, 1), (1, 2)):
            settings = json.dumps({"num_train_epochs": epochs, "lr_scheduler_type": "constant"})
            program = [warm_python("transformers_preload"), SCRIPT, settings]
            cluster.run("submit", "--adapt", f"--nproc={ranks}", "--name=job", "--", *program)
            cluster.run("wait", "job")
        torch.testing.assert_close(torch.load(folder / "result"), expected, atol=0, rtol=0)

    @pytest.mark.full
    def test_launchers_start_one_process_and_later_commands_find_the_model(self):
        expected = self.train("--adapt", "--shards=2")
        for launcher in ("torchrun --nproc-per-node=4", "accelerate launch --multi_gpu --num_processes=4"):
            with self.subTest(launcher):
                folder = self.folder()
                line = f"{launcher} {shlex.quote(str(SCRIPT))} '{{}}' && test -f result"
                self.assertEqual(self.run_command("sh", "-c", line, folder=folder, options=["--nproc=2"]), 1)
                self.assertIn("or pass --shards 2", self.output)
                options = ["--nproc=2", "--shards=2"]
                code = self.run_command("sh", "-c", line, folder=folder, options=options, kills=[kill("step", 2)])
                self.assertEqual(code, 0, self.output)
                self.assertIn("--fresh --shards 4", self.output)
                torch.testing.assert_close(torch.load(folder / "result"), expected, atol=0, rtol=0)

    @pytest.mark.full
    def test_bench(self):
        # The preloaded interpreter is outside the sandbox, and would not find the import hook.
        options = ["--adapt", "--nproc=2", "--json", "--warmup=2", "--steps=2"]
        command = [MUSTER, "bench", *options, "--", sys.executable, SCRIPT, "{}"]
        report = json.loads(subprocess.check_output(command, cwd=self.folder(), timeout=TIMEOUT_S))
        self.assertEqual((report["ranks"], report["shards"]), (2, 2))


class ErrorTest(AdaptTest):
    def assert_command_fails(self, message, *command):
        self.assertNotEqual(self.run_command(*command), 0, self.output)
        self.assertIn(message, self.output)

    def test_program_without_a_trainer_fails(self):
        self.assert_command_fails("exited without training with a trainer", "true")

    def test_launcher_with_several_nodes_is_refused(self):
        command = [sys.executable, "-m", "torch.distributed.run", "--nnodes=2", SCRIPT]
        self.assert_command_fails("a launcher with 2 nodes", *command)

    def test_error_of_a_child_is_not_hidden_by_its_launcher(self):
        child = [warm_python("transformers_preload"), "-c", "import transformers; 1 / 0"]
        launcher = f"import subprocess; subprocess.check_call({child})"
        self.assert_command_fails("ZeroDivisionError", sys.executable, "-c", launcher)
        self.assertNotIn("CalledProcessError", self.output)

    def test_missing_package_is_named(self):
        code = "import sys; sys.modules['muster'] = None; import transformers"
        self.assert_command_fails("needs Muster's Python package", sys.executable, "-c", code)

    @pytest.mark.full
    def test_accelerate_loop_fails_at_its_first_update(self):
        code = (
            "import accelerate, torch, transformers; model = torch.nn.Linear(1, 1)\n"
            "accelerate.Accelerator().prepare(torch.optim.SGD(model.parameters(), 1)).step()"
        )
        outcome = RUNNER.run(self.folder(), ["-c", code], ranks=1, options=["--adapt"])
        self.assertIn("does not support a training loop with accelerate", outcome.output)
