"""Tests that a job is not continued, or reported as done, by a program that trains something else."""

import os
import unittest
from unittest import mock

import muster
import numpy as np
import pytest
import torch
from launcher import LauncherTest
from loops import captured_warnings, loading, resuming
from muster._plan import LaunchPlan
from muster._state.fingerprints import fingerprint, matches
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, Subset, SubsetRandomSampler, TensorDataset
from warm_python import warm_python

ROWS = torch.randn(200, 4, generator=torch.Generator().manual_seed(1))


class Rows:
    def __init__(self, rows=ROWS, transform=lambda row: row):
        self.rows = rows
        self.transform = transform

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return (self.transform(self.rows[index]),)


class Streamed(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return ((row,) for row in self.rows)


def fold(number, count=10):
    return [index for index in range(len(ROWS)) if index * count // len(ROWS) != number]


def train(data=None, count=2, stop_at=None, base_seed=0, model_seed=0, lr=0.1, dropout=0.1, bias=0.0):
    torch.manual_seed(base_seed)
    base = nn.Linear(4, 4).requires_grad_(False)
    torch.manual_seed(model_seed)
    model = nn.Sequential(base, nn.Dropout(dropout), nn.Linear(4, 1))
    model[2].bias.data += bias
    optimizer = torch.optim.SGD(model[2].parameters(), lr)
    # A job keeps the seed of its first start, whatever the script sets later.
    run = muster.Run(model, optimizer, shards=2, seed=0)
    data = Rows() if data is None else data
    options = {} if isinstance(data, DataLoader | muster.Stream) else {"batch_size": 4}
    with captured_warnings() as run.warnings:
        for step in run.steps(data, count=count, **options):
            for batch in step:
                model(batch[0]).square().mean().backward()
            optimizer.step()
            if run.step + 1 == stop_at:
                break
    return run


def rerun(first, count=2, **options):
    with loading(first, count):
        return train(count=count, **options)


@mock.patch("muster._loop.handshake.launch_plan", lambda: LaunchPlan(kind="run"))
class IdentityTest(unittest.TestCase):
    def test_another_fold_is_refused_whether_the_run_has_finished_or_not(self):
        folds = {
            "rows": lambda number: Rows(ROWS[fold(number)]),
            "workers": lambda number: DataLoader(Rows(ROWS[fold(number)]), 4, shuffle=True, num_workers=1),
            "leave one out": lambda number: Subset(Rows(), fold(number, len(ROWS))),
            "sampler": lambda number: DataLoader(Rows(), 4, sampler=SubsetRandomSampler(fold(number, len(ROWS)))),
        }
        for name, data in folds.items():
            for stop_at in (None, 1):
                with self.subTest(name, stop_at=stop_at):
                    first = train(data(3), stop_at=stop_at)
                    with self.assertRaisesRegex(SystemExit, "another experiment.* different training data.*--name"):
                        rerun(first, data=data(4))
                    self.assertEqual(rerun(first, data=data(3)).warnings, [])

    def test_finished_stream_is_refused_with_other_samples(self):
        for data in (
            lambda rows: DataLoader(Streamed(rows), 4),
            lambda rows: muster.Stream(lambda shard, count: DataLoader(Streamed(rows[shard::count]), 4)),
        ):
            first = train(data(ROWS))
            with self.assertRaisesRegex(SystemExit, "some training samples changed"):
                rerun(first, data=data(ROWS + 1))
            self.assertEqual(rerun(first, count=3, data=data(ROWS)).warnings, [])

    def test_another_base_model_or_seed_is_refused(self):
        for change, message in (("base_seed", r"frozen weights \(0.weight\)"), ("model_seed", r"seeds .*\(0 and 1\)")):
            with self.subTest(change), self.assertRaisesRegex(SystemExit, message):
                rerun(train(stop_at=1), **{change: 1})

    def test_changed_setting_continues_an_interrupted_run_but_not_a_finished_one(self):
        corrected = ROWS.clone()
        corrected[1, 0] = 7
        for change, message in (
            ({"lr": 0.2}, "lr of SGD changed from 0.1 to 0.2"),
            ({"dropout": 0.3}, "p of Dropout changed from 0.1 to 0.3"),
            ({"bias": 0.01}, "the initial weights changed"),
            ({"data": TensorDataset(corrected)}, "some training samples changed"),
        ):
            with self.subTest(message):
                change = {"data": TensorDataset(ROWS), **change}
                with self.assertRaisesRegex(SystemExit, f"already ended at step 2, but {message}, so"):
                    rerun(train(TensorDataset(ROWS)), **change)
                continued = rerun(train(TensorDataset(ROWS), stop_at=1), **change)
                (warning,) = continued.warnings
                self.assertIn(message, warning)
                self.assertEqual(rerun(continued, **change).warnings, [])

    def test_finished_run_can_be_extended_but_not_shortened(self):
        extended = rerun(train(), count=4)
        self.assertEqual((extended.step, extended.warnings), (4, []))
        with self.assertRaisesRegex(SystemExit, "number of steps changed to 3"):
            rerun(extended, count=3)
        (warning,) = rerun(train(count=9, stop_at=3), count=2).warnings
        self.assertIn("already ended at step 3", warning)

    def test_forced_resume_adopts_the_new_experiment(self):
        first = train(stop_at=1)
        with mock.patch.dict(os.environ, MUSTER_FORCE_RESUME="1"):
            forced = rerun(first, data=Rows(ROWS + 1))
        self.assertEqual(rerun(forced, count=3, data=Rows(ROWS + 1)).step, 3)

    def test_state_without_an_experiment_resumes_and_gets_one(self):
        with mock.patch("muster._loop.handshake.launch_plan", LaunchPlan):
            first = train(stop_at=1)
        with self.assertRaisesRegex(SystemExit, "frozen weights"):
            rerun(rerun(first), base_seed=1)

    def test_augmentation_and_rounding_are_not_another_experiment(self):
        def seeded(row):
            return row + torch.randn(4)

        def unseeded(row):
            return row + np.random.default_rng().random()

        for before, after in ((seeded, seeded), (unseeded, unseeded), (torch.clone, lambda row: row * 3 / 7 / 3 * 7)):
            first = train(Rows(transform=before), stop_at=1)
            self.assertEqual(rerun(first, data=Rows(transform=after)).warnings, [])

    def test_finished_curriculum_is_refused_with_other_samples(self):
        class Curriculum(Rows):
            def set_epoch(self, epoch):
                self.transform = lambda row: row * (2 + epoch)

        first = train(DataLoader(Curriculum(), 4))
        self.assertEqual(rerun(first, data=DataLoader(Curriculum(), 4)).warnings, [])
        with self.assertRaisesRegex(SystemExit, "some training samples changed"):
            rerun(first, data=DataLoader(Curriculum(ROWS + 1), 4))

    def test_data_that_changed_before_a_kill_is_reported_but_ends_no_job(self):
        with resuming(train(stop_at=1), 2):
            restarted = train(Rows(ROWS + 1))
        self.assertEqual(restarted.step, 2)
        self.assertIn("this process and the start of its run have different training data", restarted.warnings[0])

    def test_rows_that_reading_changes_in_place_are_changed_only_by_training(self):
        for rows in (torch.zeros(8, 4), [torch.zeros(4) for _ in range(8)]):
            train(Subset(Rows(rows, transform=lambda row: row.add_(1)), range(8)))
            self.assertEqual([row.tolist() for row in rows], [[1] * 4] * 8)

    def test_loader_with_workers_is_never_read_in_the_training_process(self):
        reads = []
        train(DataLoader(Rows(transform=lambda row: reads.append(row) or row), 4, num_workers=1))
        self.assertEqual(reads, [])


class FingerprintTest(unittest.TestCase):
    def test_small_differences_in_large_samples_are_found(self):
        image = torch.rand(3, 400, 400, generator=torch.Generator().manual_seed(0))
        for left, right in (
            ((image, 3), (image, 4)),
            ((image, 0.5), (image, 0.6)),
            (image, image.flip(2)),
            tuple(torch.sparse_coo_tensor([[row], [0]], [1.0], (1 << 20, 1 << 20)) for row in (0, 1)),
            (image.bfloat16(), image.bfloat16().flip(0)),
            ({"ids": np.array([50_000, 1])}, {"ids": np.array([50_000, 2])}),
            (torch.tensor([torch.nan, 1.0]), torch.tensor([torch.nan, 2.0])),
            ("/data/a.png", "/data/b.png"),
        ):
            self.assertTrue(matches(fingerprint(left), fingerprint(left)))
            self.assertFalse(matches(fingerprint(left), fingerprint(right)), right)
        self.assertEqual(fingerprint((image, "a.png")), fingerprint((image, "b.png")))
        self.assertEqual(fingerprint("/data/a.png"), fingerprint("/mnt/a.png"))

    def test_stored_fingerprint_still_matches(self):
        value = {"image": torch.arange(300_000.0).sqrt(), "label": 3, "text": "a", "ids": torch.arange(4)}
        self.assertTrue(matches(fingerprint(value), (2375444375, 29343.668, 150751.974)))


PROGRAM = """
import os, torch, muster
# The command cannot see a change of these, so it is the program that must refuse it.
unobserved = os.environ.copy()
torch.manual_seed(os.getpid() if "UNSEEDED" in os.environ else 0)
base = torch.nn.Linear(1, 1).requires_grad_(False)
torch.manual_seed(0)
model = torch.nn.Sequential(base, torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model[1].parameters(), float(unobserved.get("LR", 0.1)))
run = muster.Run(model, optimizer)
for step in run.steps([torch.tensor([float(unobserved.get("FOLD", 0))])] * 8, batch_size=2, epochs=1):
    for batch in step:
        model(batch).mean().backward()
    optimizer.step()
    if run.step == 2:
        run.stop()
print("trained", model[1].bias.item())
"""


class RanksTest(LauncherTest):
    def run_program(self, folder, *options, **variables):
        launcher = self.launch(folder, "--shards", "2", *options, command=(warm_python(), "main.py"), **variables)
        return launcher.wait(), launcher.read()

    @pytest.mark.full
    def test_refused_commands_leave_the_finished_job_intact(self):
        folder = self.folder(main=PROGRAM)
        code, output = self.run_program(folder)
        self.assertEqual(code, 0, output)
        (result,) = (line for line in output.splitlines() if line.startswith("trained"))
        for variables in ({"FOLD": "1"}, {"LR": "0.2"}):
            code, output = self.run_program(folder, "--rerun", **variables)
            self.assertEqual((code, result in output), (1, False), output)
            self.assertIn("another experiment", output)
            self.assertNotIn("not a valid Muster checkpoint", output)
        code, output = self.run_program(folder)
        self.assertEqual((code, result in output), (0, True), output)

    def test_ranks_with_different_frozen_weights_are_refused(self):
        code, output = self.run_program(self.folder(main=PROGRAM), "--nproc", "2:2", UNSEEDED="1")
        self.assertNotEqual(code, 0, output)
        self.assertIn("the ranks have different frozen weights (0.weight)", output)
