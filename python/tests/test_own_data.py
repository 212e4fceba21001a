"""Tests the refusal of a loop that reads its data from an iterator or a cursor, of which each process has a copy."""

import itertools
import os
import random
from unittest import mock

import muster
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from launcher import LauncherTest
from loops import captured_warnings
from muster._checks.own_data import OwnDataCheck
from muster._checks.repeats import MIN_STREAK, Reading, Repeats
from muster._warnings import Refusal
from restart_simulation import run_program
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from warm_python import warm_python

GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(1024, 4, generator=GENERATOR)
Y = torch.randint(10, (1024,), generator=GENERATOR)
DATA = TensorDataset(X, Y)

LAYOUTS = [[[0], [1]], [[0, 1], [2]], [[0, 1, 2, 3], [4, 5, 6, 7]], [[0], [1, 2], [3]]]


def train(create, own_shards, num_shards, dropout=0.0, data=(), count=8):
    """Train as one rank. ``create`` returns the function that reads a batch, given the step and the shard."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(dropout), nn.Linear(8, 10))
    # Simulated ranks do not share their gradients, so their weights must not change.
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    read = create()
    num_micro_batches = 0
    run = muster.Run(model, optimizer, shards=num_shards)
    for step in run.steps(*data, count=count):
        for _ in step:
            if own_shards is None or step.shard in own_shards:
                inputs, labels = read(run.step, step.shard)
                F.cross_entropy(model(inputs), labels).backward()
                num_micro_batches += 1
        optimizer.step()


def train_on_ranks(create, layout, train=train, **options):
    """Run one rank after another, each with the results of the earlier ones. Returns the warnings."""
    muster_local = ["earlier", "warnings", "steps"]  # noqa: F841
    earlier = []
    receive = OwnDataCheck.receive

    def receive_all(check, slices):
        number = next(steps)
        earlier[len(earlier) :] = [[]] * (number + 1 - len(earlier))
        earlier[number] += slices
        receive(check, earlier[number])

    with (
        mock.patch.object(OwnDataCheck, "receive", receive_all),
        mock.patch("muster._checks.duplicates.is_due", return_value=True),
        captured_warnings() as warnings,
    ):
        for shards in layout:
            steps = itertools.count()
            train(create, shards, sum(map(len, layout)), **options)
    return [warning for warning in warnings if "duplicates" in warning]


def reading(create_iterator):
    def create():
        batches = create_iterator()
        return lambda step, shard: next(batches)

    return create


def rows(start, size=4):
    return X[start : start + size], Y[start : start + size]


def augmented():
    for start in range(0, len(X), 4):
        inputs, labels = rows(start)
        yield inputs + torch.randn(4, 4), labels


def forever(loader):
    while True:
        yield from loader


class Cursor:
    def __init__(self):
        self.position = 0

    def __call__(self, step, shard):
        self.position += 4
        return rows(self.position)


class Batches(Cursor):
    def __next__(self):
        return self(0, 0)


def own_generator():
    generator = np.random.default_rng(0)
    return lambda step, shard: DATA[generator.integers(len(X), size=4)]


def per_shard():
    iterators = [iter(DataLoader(TensorDataset(X[shard::8], Y[shard::8]), 4)) for shard in range(8)]
    return lambda step, shard: next(iterators[shard])


def created_for_its_shard():
    iterators = {}

    def read(step, shard):
        if not iterators:
            iterators["own"] = iter(DataLoader(TensorDataset(X[shard::8], Y[shard::8]), 2))
        return next(iterators["own"])

    return read


def with_shared_mixing():
    generator = random.Random(0)
    return lambda step, shard: (rows(32 * step + 4 * shard)[0] * generator.random(), Y[:4])


ITERATORS = {
    "generator": reading(lambda: (rows(start) for start in itertools.count(0, 4))),
    "augmentation": reading(augmented),
    "zip": reading(lambda: zip(X.split(4), Y.split(4), strict=True)),
    "shuffled loader": reading(lambda: iter(DataLoader(DATA, 4, shuffle=True))),
    "cycle": reading(lambda: itertools.cycle(DataLoader(DATA, 4))),
    "wrapped loader": reading(lambda: forever(DataLoader(DATA, 4, shuffle=True))),
    "class": reading(Batches),
}
WRONG = {**ITERATORS, "cursor": Cursor, "random generator": own_generator}

RANDOM_DATA = reading(lambda: ((torch.randn(4, 4), Y[:4]) for _ in itertools.count()))
RIGHT = {
    "by step and shard": lambda: lambda step, shard: rows(32 * step + 4 * shard),
    "random data": RANDOM_DATA,
    "tiny dataset": reading(lambda: (rows(random.randrange(3), size=1) for _ in itertools.count())),
    "per shard": per_shard,
    "created for its shard": created_for_its_shard,
    "shared mixing": with_shared_mixing,
    "shared labels": lambda: lambda step, shard: (torch.randn(4, 4), rows(4 * step)[1]),
    "full batch": reading(lambda: itertools.cycle([(X, Y)])),
}


@pytest.mark.full
@pytest.mark.parametrize("name", WRONG)
@pytest.mark.parametrize("dropout", [0.0, 0.5])
def test_ranks_that_read_the_same_data_are_refused(name, dropout):
    for layout in LAYOUTS:
        with pytest.raises(Refusal, match=r"same data as the inner loop advances .*read.*Stream.*ALLOW=equal-shards"):
            train_on_ranks(WRONG[name], layout, dropout=dropout)


def test_position_in_a_plain_variable_is_refused():
    def train_with_position(create, own_shards, num_shards):
        model = create()
        optimizer = torch.optim.SGD(model.parameters(), 0.0)
        position = 0
        for step in muster.Run(model, optimizer, shards=num_shards).steps(count=8):
            for shard in step:
                if shard in own_shards:
                    model(X[position : position + 4]).square().mean().backward()
                    position += 4
            optimizer.step()

    with pytest.raises(Refusal, match=r"advances \S*position"):
        train_on_ranks(lambda: nn.Sequential(nn.Linear(4, 8), nn.Dropout()), LAYOUTS[0], train_with_position)


def test_second_iterator_beside_a_dataset_is_refused_unless_it_is_allowed():
    with pytest.raises(Refusal, match="batches"):
        train_on_ranks(ITERATORS["generator"], LAYOUTS[0], data=(DATA, 8))
    with mock.patch.dict(os.environ, MUSTER_ALLOW="equal-shards"):
        (warning,) = train_on_ranks(ITERATORS["generator"], LAYOUTS[0], data=(DATA, 8))
    assert "MUSTER_ALLOW=equal-shards" in warning


@pytest.mark.full
@pytest.mark.parametrize("name", RIGHT)
def test_loops_with_different_or_constant_data_run(name):
    for layout in LAYOUTS[:3]:
        assert train_on_ranks(RIGHT[name], layout, count=12) == []


def test_prompt_that_all_shards_share_runs_beside_a_counter():
    for layout in LAYOUTS[:3]:
        train_on_ranks(lambda: lambda step, shard: rows(4 * step), layout, dropout=0.5)


@pytest.mark.parametrize("name", [name for name in ITERATORS if name != "class"])
def test_iterator_that_starts_over_is_refused_before_an_update(name):
    def program():
        train(ITERATORS[name], own_shards=None, num_shards=1, dropout=0.5, count=4)

    assert run_program(program)[2] == []
    with pytest.raises(Refusal, match=r"the iterator .*batches has started over.*duplicates"):
        run_program(program, crashes=[3])


def test_iterator_of_the_outer_loop_that_starts_over_is_refused():
    def program():
        model = nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        batches = iter(X.split(8))
        for step in muster.Run(model, optimizer, shards=2).steps(count=6):
            batch = next(batches)
            for shard in step:
                model(batch[shard::2]).square().mean().backward()
            optimizer.step()

    assert run_program(program)[2] == []
    with pytest.raises(Refusal, match="batches has started over"):
        run_program(program, crashes=[3])


def test_iterator_whose_position_is_saved_continues():
    def program():
        train(ITERATORS["class"], own_shards=None, num_shards=1)

    assert run_program(program, crashes=[3])[2] == []


def test_iterator_of_random_data_may_start_over():
    assert run_program(lambda: train(RANDOM_DATA, own_shards=None, num_shards=2), crashes=[3])[2] == []


@pytest.mark.parametrize(("num_readers", "num_runs"), [(2, 200), (1024, 1)])
def test_readers_of_few_samples_do_not_repeat_each_other_by_chance(num_readers, num_runs):
    generator = random.Random(0)
    for num_samples in (2, 8, 100, 10_000, 1_000_000) * num_runs:
        repeats = Repeats()
        for step in range(16):
            readings = [Reading((), reader, step, generator.randrange(num_samples)) for reader in range(num_readers)]
            assert repeats.add_step(readings).get((), 0) < MIN_STREAK


_SCRIPT = """
import itertools, os, muster, torch
model = torch.nn.Sequential(torch.nn.Linear(1, 8), torch.nn.Dropout(0.5))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
batches = (torch.arange(start, start + 4.0) for start in itertools.count(0, 4))
for step in muster.Run(model, optimizer, shards=3).steps(count=12):
    for _ in step:
        model(next(batches)[:, None] / 400).square().mean().backward()
    optimizer.step()
"""


class JobTest(LauncherTest):
    def test_uneven_ranks_are_refused(self):
        launcher = self.launch(self.folder(main=_SCRIPT), "--nproc=2", command=[warm_python(), "main.py"])
        self.assertEqual(launcher.wait(), 1, launcher.read())
        self.assertRegex(launcher.read(), "advances batches, so it trains on duplicates.*--allow equal-shards")

    @pytest.mark.full
    def test_one_rank_is_refused_when_it_resumes(self):
        folder = self.folder(main=_SCRIPT.replace("count=12", "count=int(os.environ['COUNT'])"))
        for count, code in (("3", 0), ("6", 1)):
            launcher = self.launch(folder, "--nproc=1", command=[warm_python(), "main.py"], COUNT=count)
            self.assertEqual(launcher.wait(), code, launcher.read())
        self.assertRegex(launcher.read(), "(?s)the iterator batches has started over.*failed at step 4")


IGNORED_SAMPLES = """
import muster, torch

class Batches:
    def __init__(self):
        self.tokens = torch.randint(16, (4096,))
        self.position = 0

    def next_batch(self):
        self.position += 9
        return self.tokens[self.position - 9 : self.position]

torch.manual_seed(0)
batches = Batches()
model = torch.nn.Embedding(16, 16)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in muster.Run(model, optimizer).steps(range(99), batch_size=2, count=20):
    for _ in step:
        tokens = batches.next_batch()
        torch.nn.functional.cross_entropy(model(tokens[:-1]), tokens[1:]).backward()
    optimizer.step()
"""


class IgnoredSamplesTest(LauncherTest):
    def test_cursor_beside_placeholder_data_is_refused(self):
        launcher = self.launch(self.folder(main=IGNORED_SAMPLES), "--nproc=2", command=[warm_python(), "main.py"])
        self.assertEqual(launcher.wait(), 1, launcher.read())
        self.assertIn("same data as the inner loop advances batches.position", launcher.read())
