"""Tests ``run.steps`` with a ``DataLoader``, against plain PyTorch and across restarts."""

import copy
import random
import unittest
from dataclasses import dataclass

import muster
import pytest
import torch
import torch.nn.functional as F
from loops import DATA, INPUTS, LABELS, captured_warnings, classify, start, two_layers
from restart_simulation import flat_weights, run_program
from torch import nn, optim
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    Sampler,
    Subset,
    WeightedRandomSampler,
    get_worker_info,
)

SEQUENCES = [(torch.arange(2 + row * 5 % 7) + row) % 8 for row in range(19)]


def pad(rows):
    return pad_sequence(rows, True, -100)


def next_token_loss(model, tokens):
    return F.cross_entropy(model(tokens[:, :-1].clamp(min=0)).mT, tokens[:, 1:])


def language_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(8, 4), nn.Linear(4, 8))
    return model, optim.SGD(model.parameters(), 0.5, momentum=0.9)


def train(loader, **options):
    """Return the weights, and the epoch, index and samples of each step."""
    model, optimizer, run = start()
    run.state["steps"] = []
    for step in run.steps(loader, **options):
        for rows in step:
            classify(model, INPUTS[rows] + 0.1 * torch.randn(len(rows), 4), LABELS[rows]).backward()
            step.gather(rows=rows)
        optimizer.step()
        run.state["steps"].append((step.epoch, step.index, step.ends_epoch, step.gathered["rows"].tolist()))
    return flat_weights(model).tolist(), run.state["steps"]


class LoaderTest(unittest.TestCase):
    def test_matches_a_plain_loop_with_unequal_lengths_and_a_short_last_batch(self):
        plain, optimizer = language_model()
        losses = []
        for tokens in [*DataLoader(SEQUENCES, 8, collate_fn=pad)] * 2:
            optimizer.zero_grad()
            losses.append(next_token_loss(plain, tokens))
            losses[-1].backward()
            optimizer.step()
        for shards, batch_size, options in [
            (1, 8, {}),
            (5, 8, {}),
            (2, 4, {"accumulate": 2, "workers": 2}),
            (1, 2, {"accumulate": 4, "micro_batch_size": 3}),
            (3, 8, {"micro_batch_size": 1}),
        ]:
            with self.subTest(shards=shards, **options), captured_warnings() as warnings:
                model, optimizer = language_model()
                run = muster.Run(model, optimizer, shards=shards)
                for step in run.steps(DataLoader(SEQUENCES, batch_size, collate_fn=pad), epochs=2, **options):
                    for tokens in step:
                        self.assertEqual(len(tokens), step.num_samples)
                        self.assertLessEqual(len(tokens), options.get("micro_batch_size", 8))
                        loss = next_token_loss(model, tokens)
                        loss.backward()
                        step.weigh((tokens[:, 1:] >= 0).sum())
                        run.log(loss=loss)
                    optimizer.step()
                    self.assertAlmostEqual(run.means["loss"], losses[run.step].item(), 5)
                    self.assertEqual(step.batch_size, 3 if step.ends_epoch else 8)
                # Only the order of the float32 sums differs.
                torch.testing.assert_close(flat_weights(model), flat_weights(plain), rtol=0, atol=1e-5)
                self.assertEqual((run.step, warnings), (6, []))

    def test_one_shard_is_bitwise_identical_to_a_plain_loop(self):
        model, optimizer, _ = start()
        plain = copy.deepcopy(model)
        loader = DataLoader(DATA, 7)
        plain_optimizer = optim.AdamW(plain.parameters(), 0.01)
        for step, batch in zip(muster.Run(model, optimizer, shards=1).steps(loader, epochs=1), loader, strict=True):
            for x, y in step:
                classify(model, x, y).backward()
            optimizer.step()
            plain_optimizer.zero_grad()
            classify(plain, *batch).backward()
            plain_optimizer.step()
        self.assertTrue(torch.equal(flat_weights(model), flat_weights(plain)))

    def test_each_epoch_reads_every_sample_once_in_a_new_order(self):
        _, steps = train(DataLoader(range(16), 6, shuffle=True), epochs=2)
        self.assertEqual([step[:3] for step in steps], [(e, i, i == 2) for e in range(2) for i in range(3)])
        first, second = ([row for step in steps[at : at + 3] for row in step[3]] for at in (0, 3))
        self.assertEqual([sorted(first), sorted(second)], [list(range(16))] * 2)
        self.assertNotEqual(first, second)

    def test_count_and_epoch_limits_set_the_number_of_steps(self):
        for options, num_steps in [
            ({"count": 7}, 7),
            ({"count": 7, "epochs": 1}, 3),
            ({"epochs": 1.5}, 5),
            ({"epochs": 3, "batches_per_epoch": 2}, 6),
        ]:
            self.assertEqual(len(train(DataLoader(range(16), 6), **options)[1]), num_steps, options)

    @pytest.mark.full
    def test_restarts_and_workers_change_nothing(self):
        class ByEpoch(Sampler):
            def __init__(self):
                self.epoch = 0

            def set_epoch(self, epoch):
                self.epoch = epoch

            def __len__(self):
                return 16

            def __iter__(self):
                return iter(random.Random(self.epoch).sample(range(16), 16))

        sample_digests = set()
        for name, options in {
            "shuffle": lambda: {"batch_size": 6, "shuffle": True, "drop_last": True},
            "generator": lambda: {"batch_size": 6, "shuffle": True, "generator": torch.Generator().manual_seed(1)},
            "weighted": lambda: {"batch_size": 6, "sampler": WeightedRandomSampler(torch.arange(16.0), 14)},
            "set_epoch": lambda: {"batch_size": 6, "sampler": ByEpoch()},
            "batch_sampler": lambda: {"batch_sampler": [[1], [5, 2, 9, 9, 0], [3, 4]]},
            "random collate": lambda: {"batch_size": 6, "collate_fn": lambda rows: torch.randint(16, [len(rows)])},
        }.items():
            with self.subTest(name):
                expected = run_program(lambda make=options: train(DataLoader(range(16), **make()), count=7))
                found = run_program(
                    lambda make=options: train(DataLoader(range(16), num_workers=1, **make()), count=7), range(8)
                )
                self.assertEqual(found, expected)
                sample_digests.add(tuple(expected[1]))
        self.assertEqual(len(sample_digests), 6)

    def test_worker_init_fn_runs_in_each_worker(self):
        def initialize(_):
            get_worker_info().dataset[:] = [3] * 4

        _, steps = train(DataLoader([0] * 4, 4, num_workers=2, worker_init_fn=initialize), epochs=1)
        self.assertEqual(steps[0][3], [3] * 4)

    def test_empty_shards_do_not_affect_running_means(self):
        model, optimizer, run = start(model=nn.Sequential(nn.BatchNorm1d(1, momentum=0.5), nn.Flatten()))
        with captured_warnings():
            for step in run.steps(DataLoader([torch.tensor([[1.0, 3.0]])], 4), epochs=1):
                for x in step:
                    model(x).square().mean().backward()
                optimizer.step()
        self.assertEqual((model[0].running_mean.item(), model[0].num_batches_tracked.item()), (1, 1))

    def test_short_last_batch_gives_batch_norm_at_least_two_samples(self):
        model, optimizer, run = start(model=nn.BatchNorm1d(4))
        sizes = []
        with captured_warnings():
            for step in run.steps(DataLoader(INPUTS[:13], 8), epochs=1):
                for x in step:
                    sizes.append(len(x))
                    model(x).square().mean().backward()
                optimizer.step()
        self.assertEqual(sizes, [2, 2, 2, 2, 2, 3])

    def test_datasets_follow_the_epoch_in_every_phase_and_worker(self):
        class Epochs(Dataset):
            epoch = scale = 0

            def set_epoch(self, epoch):
                self.epoch = epoch

            def __getitem__(self, _):
                return self.epoch + self.scale

        for workers in 0, 2:
            dataset = Epochs()
            seen = []
            run = start()[2]
            loader = DataLoader(Subset(dataset, [0, 1]), 1, num_workers=workers)
            for phase in run.steps(loader, epochs=2), run.steps(loader, epochs=2):
                for step in phase:
                    dataset.scale = 10 * step.epoch
                    seen += [int(batch) for batch in step]
            self.assertEqual(seen, [0, 0, 11, 11] * 2)

    def test_samples_of_different_batches_are_not_collated_together(self):
        rows = [torch.zeros(length) for length in (1, 1, 1, 2, 2, 2)]
        run = muster.Run(shards=1)
        shapes = [batch.shape for step in run.steps(DataLoader(rows, 3), epochs=1, accumulate=2) for batch in step]
        self.assertEqual(shapes, [(3, 1), (3, 2)])

    def test_prebatched_samples_are_weighted_by_their_size(self):
        @dataclass
        class Batch:
            values: torch.Tensor

        batches = [Batch(torch.zeros(9)), Batch(torch.full([1], 10.0))]
        loader = DataLoader(batches, None)
        for data in loader, muster.Stream(lambda shard, _: batches[shard : shard + 1]):
            run = muster.Run(shards=2)
            run.evaluate(loader, lambda batch: {"mean": batch.values.mean()}, every=1)
            for step in run.steps(data, epochs=1, accumulate=2):
                for batch in step:
                    run.log(mean=batch.values.mean())
            self.assertEqual((run.means, run.evaluation), ({"mean": 1}, {"mean": 1}))

    def test_getitems_reads_a_micro_batch_at_once(self):
        class BatchedReads(list):
            def __getitems__(self, rows):
                return [max(rows)] * len(rows)

        self.assertEqual(train(DataLoader(BatchedReads(range(8)), 8), epochs=1)[1][0][3], [1, 1, 3, 3, 5, 5, 7, 7])

    def test_evaluation_after_each_epoch(self):
        model, optimizer, run = start()
        losses = []
        loader = DataLoader(DATA, 6)
        run.evaluate(loader, lambda batch: {"loss": classify(model, *batch)}, every="epoch")
        for step in run.steps(loader, count=8):
            losses.append(run.evaluation.get("loss"))
            for batch in step:
                classify(model, *batch).backward()
            optimizer.step()
            if run.step == 0:
                run.request_evaluation()
        self.assertEqual([number for number in range(1, 8) if losses[number] != losses[number - 1]], [1, 3, 6])
        self.assertAlmostEqual(run.evaluation["loss"], classify(model, INPUTS, LABELS).item(), 6)

    def test_unsuitable_loaders_are_rejected_before_training(self):
        class Unseeded(list):
            generator = random.Random(0)

            def __iter__(self):
                return iter(self.generator.sample(range(16), 16))

        for loader, options, message in [
            (DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 2, 0)), {}, "DistributedSampler gives each rank"),
            (DataLoader(DATA, 4, sampler=Unseeded(range(16))), {}, "Unseeded yields another order each time"),
            (DataLoader(DATA, 4, sampler=iter(range(16))), {}, "has no length"),
            (DataLoader(DATA, 32, drop_last=True), {}, "has no batches"),
            (DataLoader(DATA, 4), {"batch_size": 4}, "does not accept batch_size with a DataLoader"),
            (DataLoader(DATA, 4), {"accumulate": 0}, "accumulate must be at least 1"),
        ]:
            with self.assertRaisesRegex((TypeError, ValueError), message):
                start(model=two_layers())[2].steps(loader, epochs=1, **options)

    def test_changed_loader_is_an_error(self):
        rows = list(range(16))

        def grow(batch):
            rows.append(0)
            return torch.tensor(batch)

        with self.assertRaisesRegex(RuntimeError, "length changed from 16 samples to 20"):
            train(DataLoader(rows, 4, collate_fn=grow), epochs=1)
        for other, message in [
            (DataLoader(range(12), 4), "started with a DataLoader with 16 samples in 4 steps"),
            (DataLoader(range(16), 4, shuffle=True), "order in epoch 1 differs"),
        ]:
            with self.assertRaisesRegex(RuntimeError, message):
                run_program(
                    lambda: train(DataLoader(range(16), 4), epochs=1), [2], lambda other=other: train(other, epochs=1)
                )
