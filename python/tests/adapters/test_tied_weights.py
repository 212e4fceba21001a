"""Tests the gradient of a large tied embedding. This needs PyTorch 2, which is installed with the adapters."""

import unittest
from itertools import accumulate
from unittest import mock

import muster
import torch
from torch import nn
from torch.profiler import profile
from torch.utils.checkpoint import checkpoint

TOKENS = torch.arange(6).view(1, 2, 3)


def tied_model(num_tokens=40_000):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(num_tokens, 256), nn.Linear(256, num_tokens, bias=False))
    model[1].weight = model[0].weight
    return model


def backward():
    """Return the gradient of a step, the number of allocations of its size, and the most that exist at once."""
    model = tied_model()
    run = muster.Run(model, torch.optim.SGD(model.parameters(), 0.1), shards=1)
    for step in run.steps(TOKENS, batch_size=1, epochs=1):
        for batch in step:
            with profile(profile_memory=True) as recording:
                model(batch).square().mean().backward()
        gradient = model[0].weight.grad.clone()
    assert not model[1]._forward_hooks
    events = sorted(recording.profiler.kineto_results.events(), key=lambda event: event.start_ns())
    changes = [event.nbytes() // gradient.nbytes for event in events if abs(event.nbytes()) == gradient.nbytes]
    return gradient, changes.count(1), max(accumulate(changes))


def plain(model, batch, kept):
    model(batch).square().mean().backward()


def two_forward_passes(model, batch, kept):
    (model(batch) * model(batch + 1)).mean().backward()


def two_backward_passes(model, batch, kept):
    plain(model, batch, kept)
    plain(model, batch + 1, kept)


def cleared_between_passes(model, batch, kept):
    plain(model, batch, kept)
    first = model[0].weight.grad
    model[0].weight.grad = None
    plain(model, batch + 1, kept)
    model[0].weight.grad -= first


def reentrant_checkpoint(model, batch, kept):
    hidden = checkpoint(lambda scale: model[0](batch) * scale, torch.ones((), requires_grad=True), use_reentrant=True)
    model[1](hidden).square().mean().backward()


def sparse_embedding(model, batch, kept):
    model[0].sparse = True
    plain(model, batch, kept)


def kept_from_autograd_grad(model, batch, kept):
    kept += torch.autograd.grad(model(batch).mean(), model[0].weight)
    plain(model, batch, kept)


def kept_by_hook(model, batch, kept):
    with model[0].weight.register_hook(kept.append):
        plain(model, batch, kept)


def train(compute, dtype):
    """Return the bytes of the gradients of two steps, and of the tensors that ``compute`` has kept."""
    model = tied_model(num_tokens=64).to(dtype)
    kept = []
    run = muster.Run(model, torch.optim.SGD(model.parameters(), 0.1), shards=2)
    for step in run.steps(torch.arange(12).view(4, 3), batch_size=2, epochs=1):
        for batch in step:
            compute(model, batch, kept)
        kept.append(model[0].weight.grad.clone())
        model.zero_grad()
    return torch.cat([tensor.flatten().view(torch.uint8) for tensor in kept])


class TiedWeightsTest(unittest.TestCase):
    def test_gradient_is_identical_and_takes_one_allocation_less(self):
        with mock.patch("muster._loop.step.find_tied_layers", return_value=[]):
            expected, num_before, peak_before = backward()
        actual, num_after, peak_after = backward()
        self.assertTrue(expected.any())
        self.assertTrue(torch.equal(actual, expected))
        self.assertEqual((num_before, num_after), (3, 2))
        self.assertEqual((peak_before, peak_after), (3, 1))

    def test_unusual_backward_passes_give_identical_tensors(self):
        cases = [plain, two_forward_passes, two_backward_passes, cleared_between_passes, reentrant_checkpoint]
        for compute in [*cases, sparse_embedding, kept_from_autograd_grad, kept_by_hook]:
            for dtype in (torch.float32, torch.bfloat16):
                with self.subTest(compute.__name__, dtype=dtype):
                    expected = train(compute, dtype)
                    with mock.patch("muster._reduction.tied_weights._MIN_BYTES", 0):
                        self.assertTrue(torch.equal(train(compute, dtype), expected))
