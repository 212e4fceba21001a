"""Tests the warning about shards that all train on the same data."""

import unittest

import muster
import torch
from loops import INPUTS, captured_warnings
from torch import nn


def train(read, *data, dropout=0.0):
    model = nn.Sequential(nn.Dropout(dropout), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with captured_warnings() as warnings:
        for step in muster.Run(model, optimizer, shards=4).steps(*data, count=4):
            for batch in step:
                model(read(batch)).square().mean().backward()
            optimizer.step()
    return warnings


class DuplicatesTest(unittest.TestCase):
    def test_stream_that_ignores_its_shard_is_reported(self):
        (warning,) = train(torch.clone, muster.Stream(lambda shard, shards: INPUTS.split(1)), dropout=0.5)
        self.assertRegex(warning, "all 4 shards of a step get the same samples.*RANK")
        self.assertEqual(train(torch.clone, muster.Stream(lambda shard, shards: INPUTS[shard::shards].split(1))), [])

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
