"""Tests that ``muster replay`` reproduces the steps of each kind of job."""

import random
import shutil
import sys
import tempfile
from pathlib import Path

import gpu_standin
import pytest
from replay_case import TESTS, ReplayCase

EXAMPLES = TESTS.parents[1] / "examples"


@pytest.mark.full
class ReplaysTest(ReplayCase):
    def test_twenty_random_steps_of_a_run_with_kills_are_bitwise_identical(self):
        kills = [7, 16, 25]
        self.train("--nproc=3", "--shards=64", "--set=checkpoint.keep_every=6", epochs=10, kills=kills)
        self.assertEqual(len(list(self.directory.glob("killed-*"))), len(kills))
        for step in random.Random(0).sample(range(1, 41), 20):
            with self.subTest(step=step):
                self.assertEqual(len(self.assert_exact(step)["shards"]), 64)

    def test_sharded_optimizer_with_phases_and_skipped_steps(self):
        skips = '--set=train.skip_steps=["4"]'
        self.train("--nproc=2", "--shards=4", "--shard-optimizer", skips, has_phases=True)
        for step in (6, 9, 12):
            self.assert_exact(step, "--from-start")
        self.assertIn("pass --from-start", self.replay(6, code=2))

    def test_failed_step_fails_again_and_can_be_debugged(self):
        self.train("--shards=4", fails_at=5, code=1)
        self.assertRegex(self.replay(5, "--samples", code=2), "(?s)shard 3: samples .*AssertionError: bad rows")
        self.assertIn("left pdb before the end of step 5", self.replay(5, "--pdb", typed="q\n"))
        self.assertIn("step 1 differs from the job in its gradient", self.replay(1, code=1, SHIFT="1"))

    def test_saved_code_runs_and_subprocesses_change_no_real_file(self):
        self.train("--shards=2", python=sys.executable)
        (self.directory / "train.py").write_text("")
        output = self.replay(8, "--saved-code", "--pdb", typed="p os.system('rm final.pt; ls final.pt')\nc\n")
        self.assertIn("bitwise identical", output)
        self.assertRegex(output, "No such file|Permission denied")

    def test_torchrun_script_is_refused(self):
        self.train(script=("-c", "pass"))
        self.assertIn("is a torchrun script", self.replay(1, code=2))

    def test_group_waits_for_the_debugger_beyond_its_timeout(self):
        self.train("--nproc=2", "--group-size=2", "--shards=2", is_sharded=True)
        self.assert_exact(2)
        samples = self.assert_exact(8)["shards"][1]["samples"]
        typed = "p rows.tolist()\n!import time; time.sleep(8)\nc\n"
        output = self.replay(8, "--pdb", "--shard=1", "--member=1", typed=typed, WAIT_S="5")
        self.assertIn(str(samples[32:]), output)
        self.assertIn("bitwise identical", output)

    def assert_trainer_in_a_group_replays(self, name, python=None):
        script = TESTS / "groups" / name, "muster"
        self.train("--nproc=2", "--group-size=2", "--shards=2", script=script, python=python, dropout=0.1)
        self.assertIn("training_step()", self.replay(3, "--pdb", "--shard=1", typed="c\n"))
        self.assert_exact(6)

    def test_lightning_in_a_group(self):
        self.assert_trainer_in_a_group_replays("fsdp_lightning.py")

    def test_transformers_in_a_group(self):
        # Transformers enables FSDP only on GPUs.
        machine = Path(self.enterContext(tempfile.TemporaryDirectory()))
        variables = gpu_standin.variables(machine)
        # The debugger would take the stand-in's kernels for the user's code unless they are installed.
        packages = machine / "site-packages"
        packages.mkdir()
        (packages / "gpu_standin").symlink_to(Path(gpu_standin.__file__).parent)
        path = f"{packages}:{self.environment['PYTHONPATH']}:{variables['PYTHONPATH']}"
        self.environment |= variables | {"PYTHONPATH": path}
        self.assert_trainer_in_a_group_replays("fsdp_transformers.py", python=sys.executable)

    def test_adapters_stop_in_the_users_code(self):
        shutil.copytree(EXAMPLES / "digits", self.directory / "digits")
        script = self.directory / "digits/train.py"
        for name, line in [("lightning", "loss = F.cross_entropy"), ("accelerate", "with accelerator.accumulate")]:
            with self.subTest(name):
                source = (EXAMPLES / name / "digits.py").read_text()
                script.write_text(source.replace("max_epochs=15", "max_epochs=2").replace("EPOCHS = 8", "EPOCHS = 2"))
                self.train("--shards=4", script=(script,))
                self.assertIn(f"-> {line}", self.replay(40, "--from-start", "--pdb", typed="c\n"))
                self.assert_exact(25, "--from-start")

    def test_built_in_model_in_each_layout(self):
        shutil.copytree(EXAMPLES / "digits", self.directory, dirs_exist_ok=True)
        common = ["name=job", "train.epochs=1", "model.hidden=[16,16]", "checkpoint.every_steps=10", "workers.min=2"]
        for layout in ("redundancy=full", "redundancy=shadow", "partition=segments"):
            with self.subTest(layout):
                settings = [f"--set={setting}" for setting in (*common, f"workers.{layout}")]
                self.muster("train", "mlp.toml", "--fresh", "--nproc=2", *settings)
                self.assertEqual([self.assert_exact(step)["from_step"] for step in (7, 15)], [0, 10])
        self.assertIn("remove --pdb", self.replay(7, "--pdb", code=2))
        (self.directory / "digits.csv.gz").write_bytes(b"other")
        self.assertIn("digits.csv.gz", self.replay(7, code=2))
