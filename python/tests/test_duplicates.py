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


def train(read, *data, dropout=0.0, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Dropout(dropout), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with captured_warnings() as warnings:
        for step in muster.Run(model, optimizer, shards=4).steps(*data, count=4, **options):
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
