"""Tests that a run follows the seeds and the schedule of its script."""

import os
import random
import subprocess
import sys
import unittest
from unittest import mock

import numpy
import pytest
import torch
from everyday_case import KILL_IN_STEP_3, EverydayCase
from loops import captured_warnings
from muster._host.drawn_seeds import SeedWatch
from muster._host.seeds import _has_system_seed
from muster._warnings import Refusal
from warm_python import warm_python

UNSEEDED = "the script sets no seed for PyTorch, so it gets the seed 0; call torch.manual_seed for another\n"
BATCH = "global batch of 8 samples: 1 shard of 8\n"
DRAW = "torch.manual_seed(random.randint(1, 10000))"


class SeedTest(EverydayCase):
    def run_alone(self, python=None, **variables):
        command = [python or warm_python(), "train.py"]
        options = {"cwd": self.directory, "env": self.environment | variables, "text": True}
        return subprocess.check_output(command, stderr=subprocess.STDOUT, **options)

    @pytest.mark.full
    def test_job_follows_the_scripts_seed_and_keeps_it(self):
        self.write(setup='torch.manual_seed(int(os.environ["SEED"]))')
        self.run_alone(SEED="1", EPOCHS="2")
        self.run_alone(SEED="2", EPOCHS="2")
        expected, other = self.take("weights")
        self.assertNotEqual(expected, other)

        folder = f"--set=checkpoint.folder={self.directory}/saved"
        self.start(folder, SEED="1")
        self.assertIn("bitwise identical", self.muster("replay", "train", "--step=2", "--from-start", SEED="2"))
        self.assertIn("SEED changed", self.start(folder, SEED="2", code=2))
        refusal = self.start(folder, "--nproc=2", "--rerun", SEED="2", code=1)
        self.assertEqual(refusal.count("seed changed from 1 to 2"), 1, refusal)
        # Only the checkpoint knows the seed now.
        self.start(folder, "--state=other", SEED="2", EPOCHS="2")
        self.assertEqual(self.take("weights")[-1], expected)

    @pytest.mark.full
    def test_all_processes_use_the_first_ranks_first_seed(self):
        for seed in (0, 5):
            self.write(options=f"seed={seed}, shards=8")
            self.run_alone()
            is_first = f'muster._plan.launch_plan().is_first and once("seeded {seed}")'
            self.write(setup=f"torch.manual_seed({seed} if {is_first} else os.getpid())", inner=KILL_IN_STEP_3)
            self.start("--nproc=2", "--shards=8", "--fresh")
            self.take("killed")
            expected, actual = self.take("weights")
            self.assertEqual(actual, expected)

    @pytest.mark.full
    def test_other_generators_are_seeded_unless_the_script_has_done_so(self):
        draw = 'note("draws", (random.random(), numpy.random.rand()))'
        self.write(before_import=f"import random, numpy; {draw}")
        self.assertEqual(self.start("--nproc=2").count(UNSEEDED), 1)
        self.write(before_import="import random, numpy", setup=draw)
        output = self.run_alone(sys.executable, PYTHONHASHSEED="random")
        self.assertEqual(self.take("draws"), ["(0.8444218515250481, 0.5488135039273248)"] * 3)
        self.assertEqual(output, UNSEEDED + BATCH)

        seeds = "import random, numpy; random.seed(1); numpy.random.seed(1)"
        self.write(before_import=seeds, setup=f"{draw}; list(set('ab'))")
        output = self.run_alone(sys.executable, PYTHONHASHSEED="random")
        self.assertEqual(self.take("draws"), ["(0.13436424411240122, 0.417022004702574)"])
        self.assertRegex(output, "train.py, line 13 uses a set.*PYTHONHASHSEED=0")

    @pytest.mark.full
    def test_drawn_seed_is_refused_for_a_new_job_but_not_on_resuming(self):
        self.write(before_import="import random", setup=DRAW)
        self.assertRegex(self.start("--nproc=2", code=1), "the seed 6312 was drawn from random.*--allow drawn-seed")
        self.assertIn("warning: the seed 6312", self.start("--nproc=2", "--allow=drawn-seed"))
        self.assertNotIn("6312", self.start("--nproc=2", EPOCHS="2"))
        self.assertEqual(len(self.take("weights")), 2)

    def test_seed_that_is_drawn_before_the_import_of_muster_is_refused(self):
        self.write(before_import=f"import random, torch; {DRAW}")
        self.assertIn("--allow drawn-seed", self.start(code=1))

    def test_plain_python_refuses_a_drawn_seed_unless_the_script_has_seeded_its_source(self):
        self.write(before_import="import random", setup=DRAW)
        with self.assertRaises(subprocess.CalledProcessError) as failure:
            self.run_alone()
        self.assertIn("MUSTER_ALLOW=drawn-seed", failure.exception.output)
        self.write(before_import="import random; random.seed(0)", setup=DRAW)
        self.assertEqual(self.run_alone(), BATCH)

    @pytest.mark.full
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


def start_watch():
    for seed in (random.seed, numpy.random.seed, torch.manual_seed):
        seed(0)
    watch = SeedWatch()
    watch.start(unseeded={"random", "numpy.random", "torch"})
    return watch


@pytest.mark.parametrize(
    ("expression", "is_refused"),
    [
        ("random.randint(1000, 9999)", True),
        ("random.randrange(2**32)", True),
        ("random.getrandbits(31)", True),
        ("int(random.random() * 100000)", True),
        ("numpy.random.randint(0, 2**31 - 1)", True),
        ("numpy.random.randint(1, 50000)", True),
        ("int(numpy.random.rand() * 1e6)", True),
        ("torch.randint(10000, ()).item()", True),
        ("torch.randint(2**31, ()).item()", True),
        ("random.random() and int('42')", False),
        ("random.random() and int('3407')", False),
        ("int('6312')", False),
        ("numpy.random.seed(1) or random.randrange(2**32)", True),
        ("random.seed(0) or random.randrange(2**32)", False),
    ],
)
def test_only_a_seed_that_was_drawn_is_refused(expression, is_refused):
    watch = start_watch()
    value = eval(expression)
    torch.manual_seed(value)
    with captured_warnings() as warnings:
        if is_refused:
            with pytest.raises(Refusal, match=f"the seed {value} was drawn"):
                watch.finish(value, run_seed=None)
        else:
            watch.finish(value, run_seed=None)
    assert warnings == []


def test_seed_that_a_dataset_draws_for_a_sample_is_not_refused():
    class Pairs:
        def __getitem__(self, index):
            torch.manual_seed(numpy.random.randint(2**31))

    watch = start_watch()
    Pairs()[0]
    with captured_warnings() as warnings:
        watch.finish(torch.initial_seed(), run_seed=None)
    assert warnings == []


def test_short_seed_is_refused_only_if_the_calling_code_draws():
    watch = start_watch()
    torch.manual_seed(numpy.random.randint(1000))
    with pytest.raises(Refusal):
        watch.finish(torch.initial_seed(), run_seed=None)


def test_short_seed_that_may_equal_a_draw_by_chance_only_warns():
    watch = start_watch()
    numpy.random.bytes(4)
    torch.manual_seed(int("684"))
    with captured_warnings() as warnings:
        watch.finish(torch.initial_seed(), run_seed=None)
    assert "the seed 684 may have been drawn from numpy.random" in warnings[0]


def test_drawn_seed_of_the_run_is_refused_unless_it_is_allowed():
    with pytest.raises(Refusal):
        start_watch().finish(0, run_seed=random.randrange(2**32))
    with mock.patch.dict(os.environ, MUSTER_ALLOW="drawn-seed"), captured_warnings() as warnings:
        start_watch().finish(0, run_seed=random.randrange(2**32))
    assert "MUSTER_ALLOW=drawn-seed" in warnings[0]


def test_only_a_script_without_a_seed_is_told_its_seed_once(capsys):
    watch = start_watch()
    random.seed(1)
    torch.manual_seed(0)
    watch.finish(0, run_seed=None)
    assert capsys.readouterr().err == ""
    watch = start_watch()
    random.seed(1)
    watch.finish(0, run_seed=None)
    watch.finish(0, run_seed=None)
    assert capsys.readouterr().err == UNSEEDED


class SystemSeedTest(unittest.TestCase):
    def test_only_an_unused_generator_without_a_seed_counts(self):
        for seed in (0, 42, -1, 1 << 200, 0.5, "a long text " * 20):
            self.assertFalse(_has_system_seed(random.Random(seed).getstate()[1]), seed)
        generator = random.Random()
        self.assertTrue(_has_system_seed(generator.getstate()[1]))
        generator.random()
        self.assertFalse(_has_system_seed(generator.getstate()[1]))
