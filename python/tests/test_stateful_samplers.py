"""A sampler whose order depends on its earlier epochs gives the same batches as in a plain loop, from any epoch."""

import random

import numpy
import pytest
import torch
from muster._data.loader import Batches
from torch.utils.data import DataLoader, Sampler

DATA = list(range(12))


class InPlace(Sampler):
    def __init__(self, shuffle, generator, order):
        self.shuffle = shuffle
        self.generator = generator
        self.order = order

    def __len__(self):
        return len(DATA)

    def __iter__(self):
        self.shuffle(self)
        return iter(numpy.concatenate([numpy.ravel(part) for part in self.order]).tolist())


class Counting(Sampler):
    epoch = 0

    def __init__(self):
        # In PyTorch 1.13, the inherited constructor requires an argument.
        pass

    def __len__(self):
        return len(DATA)

    def __iter__(self):
        yield from random.Random(self.epoch).sample(DATA, len(DATA))
        self.epoch += 1


def shuffle_all(sampler):
    sampler.generator.shuffle(sampler.order)


def shuffle_buckets(sampler):
    for bucket in sampler.order:
        sampler.generator.shuffle(bucket)


SAMPLERS = {
    "numpy": lambda: InPlace(shuffle_all, numpy.random.default_rng(1), numpy.arange(12)),
    "legacy_numpy": lambda: InPlace(shuffle_all, numpy.random.RandomState(1), list(DATA)),
    "buckets": lambda: InPlace(shuffle_buckets, random.Random(1), [DATA[:6], DATA[6:]]),
    "counter": Counting,
}


@pytest.mark.parametrize("name", SAMPLERS)
def test_epochs_equal_those_of_a_plain_loop_in_any_order(name):
    plain = DataLoader(DATA, 4, sampler=SAMPLERS[name]())
    expected = [torch.cat(list(plain)).tolist() for _ in range(5)]
    assert len(set(map(tuple, expected))) == 5
    batches = Batches(DataLoader(DATA, 4, sampler=SAMPLERS[name]()), seed=0)
    for number in (3, 4, 1, 0, 2):
        assert batches.epoch(number).indices == expected[number]


@pytest.mark.parametrize(
    "create", [numpy.random.default_rng, numpy.random.RandomState, random.Random, random.SystemRandom]
)
def test_generator_without_a_seed_is_refused_by_the_name_of_its_sampler(create):
    with pytest.raises(ValueError, match="InPlace yields another order each time"):
        Batches(DataLoader(DATA, 4, sampler=InPlace(shuffle_all, create(), list(DATA))), seed=0)
