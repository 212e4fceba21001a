"""Tests datasets, transforms and collators that have a random generator of their own."""

import random
import unittest
from functools import partial

import muster
import numpy as np
import torch
from muster._data.loader import Batches
from restart_simulation import run_program
from torch.utils.data import DataLoader, Dataset, IterableDataset

GLOBAL_GENERATOR = np.random.default_rng()


class Noise(Dataset):
    def __init__(self, *transforms):
        self.transforms = {"train": list(transforms)}

    def __len__(self):
        return 8

    def __getitem__(self, _):
        return torch.tensor([float(draw()) for draw in self.transforms["train"]], dtype=torch.float64)


class NoiseStream(IterableDataset):
    def __init__(self):
        self.generator = random.Random(0)

    def __iter__(self):
        return (torch.tensor([self.generator.random()], dtype=torch.float64) for _ in range(8))


class LazyCollator:
    generator = None

    def __call__(self, rows):
        self.generator = self.generator or np.random.default_rng(0)
        return torch.tensor(self.generator.random((len(rows), 1)))


def read(data, **options):
    run = muster.Run(shards=2)
    run.state["rows"] = []
    for step in run.steps(data, epochs=3, **options):
        for batch in step:
            step.gather(rows=batch)
        run.state["rows"] += step.gathered["rows"].tolist()
    return run.state["rows"]


def noise_of_all_kinds():
    in_closure = np.random.RandomState(1)
    return Noise(
        random.Random().random,
        np.random.default_rng(0).random,
        partial(torch.rand, (), generator=torch.Generator()),
        lambda: in_closure.rand(),
        lambda: GLOBAL_GENERATOR.random(),
    )


class Sometimes(Dataset):
    def __init__(self, draw, indices):
        self.draw = draw
        self.indices = indices

    def __len__(self):
        return 16

    def __getitem__(self, index):
        return torch.tensor([self.draw() if index in self.indices else 0.0, torch.rand(())], dtype=torch.float64)


class GlobalGeneratorTest(unittest.TestCase):
    def test_a_sample_gets_the_same_numbers_in_a_batch_as_alone(self):
        for draw in (random.random, np.random.rand, np.random.randn):
            for indices in ([], [0], [5], [15], range(16)):
                with self.subTest(draw=draw.__name__, indices=indices):
                    batched = Batches(DataLoader(Sometimes(draw, indices), 16), seed=3).read(0)
                    following = random.random(), np.random.rand()
                    single = Batches(DataLoader(Sometimes(draw, indices), 1), seed=3)
                    self.assertEqual(batched.tolist(), [single.read(index)[0].tolist() for index in range(16)])
                    self.assertEqual(following, (random.random(), np.random.rand()))


class OwnedGeneratorTest(unittest.TestCase):
    def test_values_are_new_in_each_epoch_and_the_same_with_workers_and_restarts(self):
        for name, program in {
            "dataset": lambda workers: read(noise_of_all_kinds(), batch_size=4, workers=workers),
            "loader": lambda workers: read(
                DataLoader(noise_of_all_kinds(), 4, num_workers=workers, persistent_workers=bool(workers))
            ),
            "collator": lambda workers: read(DataLoader(range(8), 4, num_workers=workers, collate_fn=LazyCollator())),
            "stream": lambda _: read(DataLoader(NoiseStream(), 4)),
            "collator of a stream": lambda _: read(DataLoader(NoiseStream(), 4, collate_fn=LazyCollator())),
        }.items():
            with self.subTest(name):
                expected = rows, _, warnings = run_program(partial(program, 0))
                self.assertEqual((len(np.unique(rows)), warnings), (24 * len(rows[0]), []))
                self.assertEqual(run_program(partial(program, 2), crashes=[1, 3, 4]), expected)

    def test_generators_with_the_same_seed_stay_in_step(self):
        for image, mask, other in read(DataLoader(Noise(*(random.Random(seed).random for seed in (1, 1, 2))), 4)):
            self.assertEqual(image, mask)
            self.assertNotEqual(image, other)

    def test_dataset_that_seeds_each_sample_keeps_its_values(self):
        class Fixed(Noise):
            def __getitem__(self, index):
                self.generator = random.Random(index)
                return self.generator.random()

        self.assertEqual(read(DataLoader(Fixed(), 4)), [random.Random(index).random() for index in range(8)] * 3)

    def test_first_epoch_of_a_stream_keeps_its_values(self):
        self.assertEqual(read(DataLoader(NoiseStream(), 4))[:8], [row.tolist() for row in NoiseStream()])

    def test_reading_does_not_advance_a_generator_that_the_loop_shares(self):
        generator = random.Random(0)
        read(DataLoader(Noise(generator.random), 4))
        self.assertEqual(generator.random(), random.Random(0).random())
