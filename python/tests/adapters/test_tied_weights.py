"""Tests the gradient of a large tied embedding. This needs PyTorch 2, which is installed with the adapters."""

import unittest
from unittest import mock

import muster
import torch
from torch import nn
from torch.profiler import profile

TOKENS = torch.arange(6).view(1, 2, 3)


def tied_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(40_000, 256), nn.Linear(256, 40_000, bias=False))
    model[1].weight = model[0].weight
    return model


def backward():
    """Return the gradient of a step, and the number of allocations of its size."""
    model = tied_model()
    run = muster.Run(model, torch.optim.SGD(model.parameters(), 0.1), shards=1)
    for step in run.steps(TOKENS, batch_size=1, epochs=1):
        for batch in step:
            with profile(profile_memory=True) as recording:
                model(batch).square().mean().backward()
        gradient = model[0].weight.grad.clone()
    assert not model[1]._forward_hooks
    return gradient, sum(event.self_cpu_memory_usage >= gradient.nbytes for event in recording.events())


class TiedWeightsTest(unittest.TestCase):
    def test_gradient_is_identical_and_takes_one_allocation_less(self):
        with mock.patch("muster._loop.step.find_tied_layers", return_value=[]):
            expected, num_before = backward()
        actual, num_after = backward()
        self.assertTrue(expected.any())
        self.assertTrue(torch.equal(actual, expected))
        self.assertEqual((num_before, num_after), (3, 2))
