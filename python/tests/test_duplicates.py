"""Tests the refusal of, and the warning about, shards that all train on the same data."""

import os
import unittest
from unittest import mock

import muster
import torch
from loops import INPUTS, captured_warnings
from muster._warnings import Refusal
from torch import nn
from torch.utils.data import DataLoader


def train(read, *data, dropout=0.0, count=4, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Dropout(dropout), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with captured_warnings() as warnings:
        for step in muster.Run(model, optimizer, shards=4).steps(*data, count=count, **options):
            for batch in step:
                model(read(batch)).square().mean().backward()
            optimizer.step()
    return warnings


class DuplicatesTest(unittest.TestCase):
    def test_stream_that_ignores_its_shard_is_reported(self):
        (warning,) = train(torch.clone, muster.Stream(lambda shard, shards: INPUTS.split(1)), dropout=0.5)
        self.assertRegex(warning, "all 4 shards of a step get the same samples.*RANK")
        self.assertEqual(train(torch.clone, muster.Stream(lambda shard, shards: INPUTS[shard::shards].split(1))), [])

    def test_changing_samples_that_all_shards_share_are_refused(self):
        for size, dropout in ((2, 0.5), (1, 0.0)):
            stream = muster.Stream(lambda shard, shards, size=size: INPUTS.split(size))
            with self.assertRaisesRegex(Refusal, "get the same samples.*RANK.*MUSTER_ALLOW=equal-shards"):
                train(torch.clone, stream, dropout=dropout)
            with mock.patch.dict(os.environ, MUSTER_ALLOW="equal-shards"):
                self.assertIn("MUSTER_ALLOW=equal-shards", train(torch.clone, stream, dropout=dropout)[-1])

    def test_constant_batch_and_copies_with_their_own_noise_only_warn(self):
        constant = muster.Stream(lambda shard, shards: [INPUTS] * 4)
        copies = DataLoader(INPUTS.repeat_interleave(8, dim=0), batch_size=8)
        for data in (constant, copies):
            (warning,) = train(lambda batch: batch + torch.randn_like(batch), data)
            self.assertIn("get the same samples", warning)

    def test_stream_of_counters_only_warns(self):
        counters = muster.Stream(lambda shard, shards: torch.arange(16.0).split(1))
        (warning,) = train(lambda count: count + torch.randn(2, 4), counters, accumulate=2)
        self.assertIn("get the same samples", warning)

    def test_dataset_that_ignores_its_index_is_reported(self):
        (warning,) = train(torch.clone, [INPUTS[0]] * 16, 4)
        self.assertIn("get the same samples", warning)

    def test_loop_that_reads_its_own_data_is_compared_by_its_gradients(self):
        (warning,) = train(lambda shard: INPUTS)
        self.assertIn("have the same gradient", warning)
        self.assertEqual(train(lambda shard: INPUTS[shard::4]), [])

    def test_shards_may_be_equal_once(self):
        stream = muster.Stream(lambda shard, shards: [INPUTS[:1], *INPUTS[shard::shards].split(1)])
        self.assertEqual(train(torch.clone, stream), [])


ROWS = torch.randn(512, 4, generator=torch.Generator().manual_seed(0))


def train_on_stream(make_batch, read=lambda batch: batch[0], **options):
    """Train for eight steps on ``make_batch(number, shard)``, and return the warnings."""
    stream = muster.Stream(lambda shard, shards: (make_batch(number, shard) for number in range(16)), **options)
    return train(read, stream, count=8)


def noisy(rows):
    return ROWS[rows] + torch.randn(len(rows), 4)


def ids(number):
    return torch.arange(4 * number, 4 * number + 4)


class StreamTest(unittest.TestCase):
    def test_augmentation_does_not_hide_a_stream_that_ignores_its_shard(self):
        for label in (torch.clone, torch.Tensor.numpy, lambda rows: [f"{row}.jpg" for row in rows.tolist()]):
            for exact in (True, False):

                def make_batch(number, shard, label=label):
                    return {"image": noisy(ids(number)), "meta": [label(ids(number))]}

                with self.assertRaisesRegex(Refusal, r"same samples in batch\['meta'\]\[0\].*RANK.*equal-shards"):
                    train_on_stream(make_batch, read=lambda batch: batch["image"], exact=exact)
        with mock.patch.dict(os.environ, MUSTER_ALLOW="equal-shards"):
            (warning,) = train_on_stream(lambda number, shard: (noisy(ids(number)), ids(number)))
        self.assertIn("MUSTER_ALLOW=equal-shards", warning)

    def test_fields_that_shards_share_for_other_reasons_are_not_reported(self):
        fields = {
            "mask": lambda number: torch.ones(4, 4).tril(),
            "positions": lambda number: torch.arange(5 + number).expand(4, -1),
            "length": lambda number: torch.arange(5 + number),
            "schedule": lambda number: torch.full([4], 0.1 * number),
            "binary labels": lambda number: torch.randint(2, [4]),
            "rare labels": lambda number: torch.rand(4) < 0.05,
        }
        for name, field in fields.items():
            with self.subTest(name):
                warnings = train_on_stream(lambda number, shard, field=field: (torch.randn(4, 4), field(number)))
                self.assertEqual(warnings, [])

    def test_sorted_labels_and_views_of_each_shard_run_on_the_right_data(self):
        sorted_by_class = lambda number, shard: (noisy(4 * ids(number) + shard), ids(number))  # noqa: E731
        views = lambda number, shard: (noisy(ids(number)).roll(shard, 1), ids(number))  # noqa: E731
        for make_batch in (sorted_by_class, views):
            seen = []
            warnings = train_on_stream(make_batch, read=lambda batch, seen=seen: seen.append(batch[1]) or batch[0])
            self.assertEqual(warnings, [])
            self.assertEqual(torch.cat(seen[::4] + seen[1::4]).tolist(), [*range(32)] * 2)

    def test_some_equal_shards_are_refused_unless_they_have_their_own_noise(self):
        def make_batch(number, shard):
            return (ROWS[ids(number) + 100 * (shard % 3)],)

        with self.assertRaisesRegex(Refusal, "some shards of a step get the same samples"):
            train_on_stream(make_batch)
        self.assertEqual(train_on_stream(make_batch, read=lambda batch: batch[0] + torch.randn(4, 4)), [])

    def test_tiny_data_and_zero_gradients_are_not_refused(self):
        train_on_stream(lambda number, shard: (ROWS[torch.randint(3, [1])],))
        train_on_stream(lambda number, shard: (ROWS[(4 * number + shard) % 3][None],))
        self.assertEqual(train(lambda shard: torch.zeros(0, 4), count=8), [])

    def test_loader_may_repeat_samples_for_augmentation(self):
        sampler = [row for start in range(0, 32, 4) for _ in range(4) for row in range(start, start + 4)]
        loader = DataLoader(range(32), 16, sampler=sampler, collate_fn=lambda rows: (noisy(rows), torch.tensor(rows)))
        self.assertEqual(train(lambda batch: batch[0], loader, count=8), [])
