"""Tests of the memory and the passes over the weights that a model on a device costs."""

import itertools
import os
import unittest
from functools import partial
from unittest import mock

import muster
import pytest
import torch
from muster._reduction import offloading
from muster._state import protection
from resident_simulation import WIDTH, bytes_per_parameter, reducing_on_device, without_master_weights
from restart_simulation import flat_weights, run_program
from torch import nn


def clip(model, _):
    nn.utils.clip_grad_norm_(model.parameters(), 0.01)


def second_pass(_, loss):
    (loss / 3).backward()


def swap(model, _):
    model[0].weight.grad, model[1].weight.grad = model[1].weight.grad, model[0].weight.grad


def refine(model, _):
    model[0].weight.grad.data = model[0].weight.grad.float() / 3


def train_mixed_model(num_shards, micro_batch_size, change):
    """The batches have 12, 12 and 1 samples, so the number of micro-batches varies, and some shards are empty."""
    layers = [(WIDTH, WIDTH, torch.bfloat16)] * 2 + [(WIDTH, 3, torch.float32), (3, 1, torch.float16)]
    model = nn.ModuleList(nn.Linear(inputs, outputs, dtype=dtype) for inputs, outputs, dtype in layers)
    model[0].odd = nn.Parameter(torch.ones(1, dtype=torch.bfloat16))
    model.register_buffer("level", torch.zeros(()))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer, shards=num_shards)
    gradients = []
    for step in run.steps(torch.randn(25, WIDTH), 12, count=5, micro_batch_size=micro_batch_size):
        for x in step:
            model.level.lerp_(x.mean(), 0.1)
            step.weigh(len(x) + 0.3)
            for layer in model:
                x = layer(x.to(layer.weight.dtype))
            loss = x.float().square().mean()
            loss.backward(retain_graph=True)
            if change and run.step:
                change(model, loss)
        gradients += [layer.weight.grad.flatten().clone() for layer in model]
        optimizer.step()
    return torch.cat([*gradients, flat_weights(model)])


on_a_full_gpu = mock.patch.object(offloading, "_memory_limit", lambda device: 0)


class MemoryTest(unittest.TestCase):
    @on_a_full_gpu
    def test_bytes_per_bfloat16_parameter(self):
        for num_micro_batches, expected in [(1, 20), (2, 22)]:
            # Each layer also has activations and a step counter.
            self.assertAlmostEqual(bytes_per_parameter(torch.bfloat16, 1, num_micro_batches, fused=True), expected, 1)

    def test_overlap_with_accumulation_takes_one_more_gradient_if_there_is_room(self):
        self.assertAlmostEqual(bytes_per_parameter(torch.bfloat16, 1, num_micro_batches=2, fused=True), 24, 1)
        with without_master_weights():
            self.assertAlmostEqual(bytes_per_parameter(torch.bfloat16, 1, num_micro_batches=2, fused=True), 12, 1)

    @on_a_full_gpu
    def test_bytes_per_parameter_without_master_weights_are_those_of_ddp(self):
        for num_micro_batches in (1, 2):
            with without_master_weights():
                found = bytes_per_parameter(torch.bfloat16, 1, num_micro_batches, fused=True)
            self.assertAlmostEqual(found, 10, 1)

    def test_gradients_without_master_weights_equal_those_of_the_host_copy(self):
        with without_master_weights(allowed=["micro-batch-clipping"]):
            self.test_half_precision_gradients_equal_those_of_the_host_copy()

    @pytest.mark.full
    @mock.patch.dict(os.environ, MUSTER_ALLOW="micro-batch-clipping")
    def test_half_precision_gradients_equal_those_of_the_host_copy(self):
        for layout, change in itertools.product(
            [(1, None), (1, 5), (4, None), (3, 2)], [None, clip, second_pass, swap, refine]
        ):
            with self.subTest(layout=layout, change=change):
                program = partial(train_mixed_model, *layout, change)
                with reducing_on_device():
                    found, _, warnings = run_program(program)
                self.assertTrue(torch.equal(found, run_program(program)[0]))
                if not change:
                    self.assertNotIn("cannot overlap", str(warnings))

    def test_weights_are_read_once_per_validation_batch_and_no_batch_sees_a_change(self):
        model = nn.Linear(2, 2).cuda()
        seen = []
        run = muster.Run(model, torch.optim.SGD(model.parameters(), 0.1), shards=1, deterministic=False)

        def measure(batch):
            seen.append(model.bias.tolist())
            if batch == 3:
                model.bias.data.add_(1)
            return {}

        run.evaluate(torch.arange(8), measure, 1, batch_size=1)
        with mock.patch.object(protection, "tensor_fingerprints", wraps=protection.tensor_fingerprints) as read:
            for step in run.steps(count=1):
                for _ in step:
                    model.bias.mean().backward()
        self.assertEqual(seen, seen[:1] * 8)
        # The other two reads are before the first batch, and after the change is undone.
        self.assertEqual(sum(bool(call.args[0]) for call in read.call_args_list), 8 + 2)
