"""Tests that bfloat16 and float16 parameters train like a plain loop with explicit float32 master weights."""

import copy
import unittest
from unittest import mock

import muster
import pytest
import torch
from loops import DATA, INPUTS, LABELS
from restart_simulation import flat_weights, run_program
from torch import nn, optim
from torch.utils.data import DataLoader

NUM_STEPS = 5
OPTIMIZERS = [
    lambda parameters: optim.AdamW(parameters, 0.01),
    lambda parameters: optim.SGD(parameters, 0.1, momentum=0.9),
    lambda parameters: optim.Adagrad(parameters, 0.1),
    # The trial step uses full-size parameters for a subclass, instead of tiny stand-ins.
    lambda parameters: type("Custom", (optim.RMSprop,), {})(parameters, 0.01),
]


class Mixed(nn.Module):
    """A frozen layer and two tied layers in half precision, followed by a float32 head."""

    def __init__(self, dtype):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(3)).to(dtype)
        self.layers[0].requires_grad_(False)
        self.layers[2].weight = self.layers[1].weight
        self.head = nn.Linear(4, 3)

    def forward(self, x, y):
        for layer in self.layers:
            # PyTorch 1 has no float16 matrix product on the CPU.
            x = nn.functional.linear(x, layer.weight.float(), layer.bias.float()).tanh()
        return nn.functional.cross_entropy(self.head(x), y)


def plain_loop(dtype, make_optimizer):
    torch.manual_seed(0)
    model = Mixed(dtype)
    pairs = [(p, p.detach().float().clone().requires_grad_()) for p in model.parameters() if p.requires_grad]
    optimizer = make_optimizer([master for _, master in pairs])
    schedule = optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for _ in range(NUM_STEPS):
        model(INPUTS, LABELS).backward()
        for parameter, master in pairs:
            master.grad = parameter.grad.float()
            parameter.grad = None
        nn.utils.clip_grad_norm_([master for _, master in pairs], 0.1)
        optimizer.step()
        schedule.step()
        for parameter, master in pairs:
            parameter.data.copy_(master)
    return model, optimizer


def muster_loop(dtype, make_optimizer, shards=1, crashes=()):
    def program():
        model = Mixed(dtype)
        optimizer = make_optimizer([parameter for parameter in model.parameters() if parameter.requires_grad])
        schedule = optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        for step in muster.Run(model, optimizer, schedule, shards=shards).steps(DataLoader(DATA, 16), count=NUM_STEPS):
            optimizer.zero_grad()
            for x, y in step:
                model(x, y).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            schedule.step()
        return model, optimizer

    return run_program(program, crashes)[0]


def train_with_tiny_updates(num_steps, before=None, after=None, crashes=()):
    """Train two parameters that start at 1. Each step subtracts 2^-10, a quarter of the bfloat16 spacing below 1."""

    def program():
        model = nn.ParameterList([nn.Parameter(torch.ones(2, dtype=torch.bfloat16))])
        optimizer = optim.SGD(model.parameters(), 2**-10)
        run = muster.Run(model, optimizer, shards=2)
        for step in run.steps(count=num_steps):
            for _ in step:
                model[0].sum().backward()
            if before:
                before(model[0], run.step)
            optimizer.step()
            if after:
                after(model[0], run.step)
        return model[0].tolist()

    return run_program(program, crashes)[0]


class PrecisionTest(unittest.TestCase):
    def assert_same(self, found, expected):
        torch.testing.assert_close(found[0].state_dict(), expected[0].state_dict(), rtol=0, atol=0)
        torch.testing.assert_close(found[1].state_dict()["state"], expected[1].state_dict()["state"], rtol=0, atol=0)

    @pytest.mark.full
    def test_one_shard_is_bitwise_identical_to_explicit_master_weights(self):
        for dtype in (torch.bfloat16, torch.float16):
            for make in OPTIMIZERS:
                self.assert_same(muster_loop(dtype, make, crashes=[1, 3]), plain_loop(dtype, make))

    def test_shards_are_summed_in_float32(self):
        model = nn.ParameterList([nn.Parameter(torch.ones(1, dtype=torch.bfloat16))])
        for step in muster.Run(model, optim.SGD(model.parameters(), 0.1), shards=2).steps(count=1):
            for shard in step:
                (model[0] * [1024, 1][shard]).backward()
            self.assertEqual(model[0].grad.item(), 512.5)

    def test_tensors_copied_as_on_a_gpu_give_identical_results(self):
        expected = muster_loop(torch.bfloat16, OPTIMIZERS[0], shards=4)
        self.addCleanup(torch.use_deterministic_algorithms, False)
        with mock.patch("muster._tensors.memory._HOST_DEVICE_TYPE", "none"):
            self.assert_same(muster_loop(torch.bfloat16, OPTIMIZERS[0], shards=4, crashes=[2]), expected)

    def test_updates_below_the_precision_accumulate_across_restarts(self):
        self.assertEqual(train_with_tiny_updates(8, crashes=range(1, 8)), [1 - 2**-7] * 2)

    def test_changed_elements_replace_only_their_master_weights(self):
        def in_place(parameter, step):
            if step == 1:
                parameter.data[0] = 0.25

        def reassigned(parameter, step):
            if step == 1:
                parameter.data = torch.cat([parameter.new_tensor([0.25]), parameter.data[1:]])

        for change in (in_place, reassigned):
            self.assertEqual(train_with_tiny_updates(4, after=change, crashes=[2]), [0.25 - 2 * 2**-10, 1 - 2**-8])
            self.assertEqual(train_with_tiny_updates(4, before=change, crashes=[2]), [0.25 - 3 * 2**-10, 1 - 2**-8])

    def test_change_that_is_undone_before_the_next_update_counts_with_and_without_restarts(self):
        def negate(parameter, _):
            parameter.data.neg_()

        self.addCleanup(torch.use_deterministic_algorithms, False)
        with mock.patch("muster._tensors.memory._HOST_DEVICE_TYPE", "none"):
            for crashes in ([], range(1, 8)):
                self.assertEqual(train_with_tiny_updates(8, negate, negate, crashes), [1, 1])

    def test_optimizer_keeps_working_in_float32_after_the_loop(self):
        model, optimizer = muster_loop(torch.bfloat16, OPTIMIZERS[0])
        saved = copy.deepcopy(optimizer.state_dict())
        before = flat_weights(model)
        optimizer.load_state_dict(copy.deepcopy(saved))
        torch.testing.assert_close(optimizer.state_dict()["state"], saved["state"], rtol=0, atol=0)
        model(INPUTS, LABELS).backward()
        optimizer.step()
        self.assertEqual(model.layers[1].weight.dtype, torch.bfloat16)
        self.assertFalse(torch.equal(flat_weights(model.layers), before[: len(flat_weights(model.layers))]))

    def test_failed_update_leaves_the_dtype(self):
        model = Mixed(torch.bfloat16)
        optimizer = optim.AdamW(model.parameters())
        with self.assertRaisesRegex(FloatingPointError, "NaN in layers.1.weight"):
            for step in muster.Run(model, optimizer).steps(DATA, 16, 1):
                for x, y in step:
                    (model(x, y) * torch.nan).backward()
                optimizer.step()
        self.assertEqual(model.layers[1].weight.dtype, torch.bfloat16)
