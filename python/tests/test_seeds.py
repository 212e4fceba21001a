"""Tests that a run follows the seeds and the schedule of its script."""

import random
import subprocess
import sys
import unittest

from everyday_case import KILL_IN_STEP_3, EverydayCase
from muster._host.seeds import _has_system_seed
from warm_python import warm_python


class SeedTest(EverydayCase):
    def run_alone(self, python=None, **variables):
        command = [python or warm_python(), "train.py"]
        options = {"cwd": self.directory, "env": self.environment | variables, "text": True}
        return subprocess.check_output(command, stderr=subprocess.STDOUT, **options)

    def test_job_follows_the_scripts_seed_and_keeps_it(self):
        self.write(setup='torch.manual_seed(int(os.environ["SEED"]))')
        self.run_alone(SEED="1", EPOCHS="2")
        self.run_alone(SEED="2", EPOCHS="2")
        expected, other = self.take("weights")
        self.assertNotEqual(expected, other)

        folder = f"--set=checkpoint.folder={self.directory}/saved"
        self.start(folder, SEED="1")
        self.assertIn("bitwise identical", self.muster("replay", "train", "--step=2", "--from-start", SEED="2"))
        refusal = self.start(folder, "--nproc=2", SEED="2", code=1)
        self.assertEqual(refusal.count("seed changed from 1 to 2"), 1, refusal)
        # Only the checkpoint knows the seed now.
        self.start(folder, "--state=other", SEED="2", EPOCHS="2")
        self.assertEqual(self.take("weights")[-1], expected)

    def test_all_processes_use_the_first_ranks_first_seed(self):
        for seed in (0, 5):
            self.write(options=f"seed={seed}")
            self.run_alone()
            is_first = f'os.environ["MUSTER_IS_FIRST"] == "1" and once("seeded {seed}")'
            self.write(setup=f"torch.manual_seed({seed} if {is_first} else os.getpid())", inner=KILL_IN_STEP_3)
            self.start("--nproc=2", "--shards=8", "--fresh")
            self.take("killed")
            expected, actual = self.take("weights")
            self.assertEqual(actual, expected)

    def test_other_generators_are_seeded_unless_the_script_has_done_so(self):
        draw = 'note("draws", (random.random(), numpy.random.rand()))'
        self.write(before_import=f"import random, numpy; {draw}")
        self.start("--nproc=2")
        self.write(before_import="import random, numpy", setup=draw)
        output = self.run_alone(sys.executable, PYTHONHASHSEED="random")
        self.assertEqual(self.take("draws"), ["(0.8444218515250481, 0.5488135039273248)"] * 3)
        self.assertEqual(output, "")

        seeds = "import random, numpy; random.seed(1); numpy.random.seed(1)"
        self.write(before_import=seeds, setup=f"{draw}; list(set('ab'))")
        output = self.run_alone(sys.executable, PYTHONHASHSEED="random")
        self.assertEqual(self.take("draws"), ["(0.13436424411240122, 0.417022004702574)"])
        self.assertRegex(output, "train.py, line 13 uses a set.*PYTHONHASHSEED=0")

    def test_first_step_of_an_extended_run_has_the_new_rate(self):
        for schedule in (
            "OneCycleLR(optimizer, 0.1, total_steps=4 * epochs)",
            "LambdaLR(optimizer, lambda step: 1 - step / (4 * epochs))",
            "ExponentialLR(optimizer, 0.5)",
        ):
            with self.subTest(schedule):
                outer = 'note("rates", [optimizer.param_groups[0][key] for key in ("lr", "momentum")])'
                self.write(schedule=f"torch.optim.lr_scheduler.{schedule}", outer=outer)
                self.run_alone(EPOCHS="2")
                expected = self.take("rates")[4:]
                self.start("--fresh")
                self.start(EPOCHS="2")
                self.assertEqual(self.take("rates")[4:], expected)


class SystemSeedTest(unittest.TestCase):
    def test_only_an_unused_generator_without_a_seed_counts(self):
        for seed in (0, 42, -1, 1 << 200, 0.5, "a long text " * 20):
            self.assertFalse(_has_system_seed(random.Random(seed).getstate()[1]), seed)
        generator = random.Random()
        self.assertTrue(_has_system_seed(generator.getstate()[1]))
        generator.random()
        self.assertFalse(_has_system_seed(generator.getstate()[1]))
