"""Tests of gradients that are moved to the shared memory during the backward pass."""

import copy
import unittest

import muster
import torch
from torch import nn

HAS_HOOK = hasattr(torch.Tensor, "register_post_accumulate_grad_hook")


def plain(model, x):
    model(x).square().mean().backward()


def two_passes(model, x):
    model(x).square().mean().backward()
    model(x).mean().backward()


def retained_without_copy(model, x):
    model(x).square().mean().backward()
    first = [parameter.grad for parameter in model.parameters()]
    model.zero_grad(set_to_none=True)
    model(x).mean().backward()
    for parameter, gradient in zip(model.parameters(), first, strict=True):
        parameter.grad = gradient - 3 * parameter.grad


def swapped(model, x):
    model(x).square().mean().backward()
    model[0].weight.grad, model[2].weight.grad = model[2].weight.grad, model[0].weight.grad.t()


def replaced_through_data(model, x):
    model(x).square().mean().backward()
    model[0].weight.grad.data = 2 * model[0].weight.grad


def discarded(model, x):
    model(x).square().mean().backward()
    model[0].weight.grad = None


def build():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(128, 128), nn.Tanh(), nn.Linear(128, 128)), torch.randn(12, 128)


def gradients(model):
    return [torch.zeros_like(p) if p.grad is None else p.grad for p in model.parameters()]


class GradientAreaTest(unittest.TestCase):
    def test_mean_matches_the_final_gradients_of_each_shard_bitwise(self):
        for backward in (plain, two_passes, retained_without_copy, swapped, replaced_through_data, discarded):
            with self.subTest(backward.__name__):
                model, data = build()
                optimizer = torch.optim.SGD(model.parameters(), 0.1)
                for step in muster.Run(model, optimizer, shards=3).steps(data, 6, 1):
                    copies = [copy.deepcopy(model) for _ in range(3)]
                    shards = []
                    for x, reference in zip(step, copies, strict=True):
                        backward(model, x)
                        backward(reference, x)
                        shards.append(gradients(reference))
                    for gradient, a, b, c in zip(gradients(model), *shards, strict=True):
                        self.assertTrue(torch.equal(gradient, (a + b + c) / 3))
                    optimizer.step()

    @unittest.skipUnless(HAS_HOOK, "this version of PyTorch has no hook after the accumulation of a gradient")
    def test_large_gradient_takes_no_memory_of_its_own(self):
        model, data = build()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for step in muster.Run(model, optimizer, shards=2).steps(data, 6, 1):
            addresses = set()
            for x in step:
                plain(model, x)
                addresses.add(model[0].weight.grad.data_ptr())
            self.assertEqual(addresses, {model[0].weight.grad.data_ptr()})
            optimizer.step()
