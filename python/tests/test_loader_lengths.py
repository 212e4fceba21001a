"""Tests samplers whose length is an estimate, and resuming with batches of another size."""

import hashlib
import os
import unittest
from array import array
from functools import partial
from unittest import mock

import muster
from muster._data.sources import LoaderSource
from muster._warnings import Refusal
from restart_simulation import run_program
from torch.utils.data import DataLoader


class Estimated:
    """A batch sampler of length 4, which yields ``counts[epoch]`` batches."""

    def __init__(self, *counts):
        self.counts = counts

    def set_epoch(self, epoch):
        self.count = self.counts[epoch]

    def __len__(self):
        return 4

    def __iter__(self):
        return ([row] for row in range(self.count))


def read(loader, **options):
    """Return the samples of each step, by epoch."""
    run = muster.Run(shards=2)
    run.state["epochs"] = [[]]
    for step in run.steps(loader, **options):
        for rows in step:
            step.gather(rows=rows)
        run.state["epochs"][step.epoch].append(step.gathered["rows"].tolist())
        if step.ends_epoch:
            run.state["epochs"].append([])
    return run.state["epochs"]


def in_batches_of(size, step_size=8, **options):
    return lambda: read(DataLoader(range(30), size, **options), count=7, accumulate=step_size // size)


class EstimatedLengthTest(unittest.TestCase):
    def test_epoch_ends_with_the_sampler_or_at_its_length(self):
        for workers, crashes in (0, ()), (1, range(6)):
            loader = DataLoader(range(8), batch_sampler=Estimated(2, 5, 3), num_workers=workers)
            program = partial(read, loader, epochs=3, accumulate=2)
            with self.assertRaisesRegex(Refusal, "more batches than its length in epoch 2.*truncated-epoch"):
                run_program(program, crashes)
            with mock.patch.dict(os.environ, MUSTER_ALLOW="truncated-epoch"):
                epochs, _, warnings = run_program(program, crashes)
            self.assertEqual(epochs, [[[0, 1]], [[0, 1], [2, 3]], [[0, 1], [2]], []])
            self.assertIn("more batches than its length in epoch 2", warnings[0])

    def test_count_continues_past_short_epochs(self):
        loader = DataLoader(range(8), batch_sampler=Estimated(1, 1, 4), num_workers=1)
        self.assertEqual(read(loader, count=4), [[[0]], [[0]], [[0], [1]]])

    def test_evaluation_reads_every_batch(self):
        for count in 3, 5:
            run = muster.Run()
            run.evaluate(DataLoader(range(8), batch_sampler=Estimated(count)), lambda row: {"mean": row}, every=1)
            for step in run.steps(count=1):
                list(step)
            self.assertEqual(run.evaluation, {"mean": (count - 1) / 2})

    def test_empty_epoch_is_an_error(self):
        with self.assertRaisesRegex(RuntimeError, "Estimated yields no batch in epoch 2"):
            read(DataLoader(range(8), batch_sampler=Estimated(4, 0)), epochs=2)


class OtherBatchSizeTest(unittest.TestCase):
    def test_steps_keep_their_samples(self):
        for sizes in (8, 4), (4, 2), (2, 4):
            before, after = (in_batches_of(size, shuffle=True) for size in sizes)
            self.assertEqual(run_program(before, [5], after)[0], run_program(before)[0])

    def test_cursor_of_earlier_releases_resumes(self):
        cursor = hashlib.sha256(repr(list(range(30))).encode() + array("q", [*range(0, 30, 4), 30]).tobytes())

        def earlier_release():
            with mock.patch.object(LoaderSource, "advance", lambda _, __, at: (cursor.digest()[:8], at.ends_epoch)):
                in_batches_of(4)()

        for size in 2, 4, 8:
            self.assertEqual(run_program(earlier_release, [5], in_batches_of(size))[0], in_batches_of(4)())

    def test_smaller_batches_drop_fewer_samples(self):
        before, after = (in_batches_of(size, drop_last=True) for size in (8, 4))
        self.assertEqual(run_program(before, [4], after)[0], [before()[0], after()[0], []])
        with self.assertRaisesRegex(RuntimeError, "started with a DataLoader with 28 samples in 4 steps.*batch size"):
            run_program(after, [5], before)

    def test_other_step_size_is_an_error_even_with_as_many_steps(self):
        with self.assertRaisesRegex(RuntimeError, "restore the sampler, its seed and the batch size"):
            run_program(in_batches_of(1), [1], in_batches_of(1, step_size=9))
