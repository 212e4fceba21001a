"""Tests ``muster.Run`` with schedule-free optimizers and ``torch_ema``, which swap the weights for evaluation."""

import unittest
from functools import partial
from unittest import mock

import muster
import schedulefree
import torch
from muster._host.rank import InProcessHost
from torch import nn
from torch.utils.data import DataLoader
from torch_ema import ExponentialMovingAverage

BATCHES = DataLoader(torch.randn(24, 4, generator=torch.Generator().manual_seed(0)), 4)


class Killed(BaseException):
    """Ends a program. It has the step and the memory that a kill at this point would leave."""


def kill(run):
    raise Killed(run.step, run._loop.backend.host.memory.clone())


def create_model(dtype=torch.float32):
    torch.manual_seed(0)
    # The weights exceed the spare space for Python objects.
    return nn.Sequential(nn.Linear(4, 300), nn.Tanh(), nn.Linear(300, 300)).to(dtype)


def loss_of(model, batch):
    return model(batch.to(model[0].weight.dtype)).square().mean()


def flat(tensors):
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def train_schedule_free(kind, is_plain=False, dtype=torch.float32, kill_at=None):
    model = create_model(dtype)
    optimizer = kind(model.parameters(), 0.01)
    run = None if is_plain else muster.Run(model, optimizer, shards=1)
    steps = ([batch] for batch in BATCHES) if is_plain else run.steps(BATCHES, epochs=1)
    for step in steps:
        optimizer.train()
        optimizer.zero_grad()
        for batch in step:
            if run and run.step == kill_at:
                kill(run)
            loss_of(model, batch).backward()
        optimizer.step()
        optimizer.eval()
    return flat(model.parameters())


def train_with_average(is_plain=False, kill_at=None):
    model = create_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    average = ExponentialMovingAverage(model.parameters(), 0.9)
    run = None if is_plain else muster.Run(model, optimizer, average, shards=1)
    steps = ([batch] for batch in BATCHES) if is_plain else run.steps(BATCHES, epochs=1)
    for step in steps:
        with average.average_parameters():
            if run and run.step == kill_at:
                kill(run)
        optimizer.zero_grad()
        for batch in step:
            loss_of(model, batch).backward()
        optimizer.step()
        average.update()
    return flat([*model.parameters(), *average.shadow_params])


class AveragedWeightsTest(unittest.TestCase):
    def through_a_kill(self, program):
        with self.assertRaises(Killed) as caught:
            program(kill_at=3)

        def create_host(hello, num_shards, *sizes):
            host = InProcessHost(num_shards, hello["total_steps"], *sizes)
            host.step, host.memory[:] = caught.exception.args
            return host

        with mock.patch("muster._loop.handshake.create_host", create_host):
            return program()

    def test_loops_equal_plain_ones_through_a_kill_after_a_swap(self):
        kinds = schedulefree.AdamWScheduleFree, schedulefree.SGDScheduleFree, schedulefree.RAdamScheduleFree
        for program in *(partial(train_schedule_free, kind) for kind in kinds), train_with_average:
            with self.subTest(program), self.assertNoLogs("muster"):
                self.assertTrue(torch.equal(self.through_a_kill(program), program(is_plain=True)))

    def test_modes_convert_the_master_weights(self):
        program = partial(train_schedule_free, schedulefree.SGDScheduleFree, dtype=torch.bfloat16)
        weights = program()
        self.assertTrue(torch.equal(self.through_a_kill(program), weights))
        # The weights are below 1, and bfloat16 has 8 significant bits.
        torch.testing.assert_close(weights.float(), program(dtype=torch.float32), rtol=0, atol=2**-8)

    def test_evaluation_sees_the_averages_and_leaves_the_state_unchanged(self):
        states = []
        for evaluates in False, True:
            model = create_model()
            optimizer = schedulefree.AdamWScheduleFree(model.parameters(), 0.01)
            average = ExponentialMovingAverage(model.parameters(), 0.9)

            def measure(batch, model=model, optimizer=optimizer, average=average):
                with average.average_parameters():
                    of_average = loss_of(model, batch).item()
                optimizer.eval()
                return {"of_average": of_average, "loss": loss_of(model, batch).item()}

            run = muster.Run(model, optimizer, average, shards=2)
            if evaluates:
                run.evaluate(BATCHES, measure, every=2)
            for step in run.steps(BATCHES, epochs=1):
                for batch in step:
                    loss_of(model, batch).backward()
                optimizer.step()
                average.update()
            states.append((flat(model.parameters()).tolist(), run._state.checksum))
        self.assertTrue(states[0] == states[1])
        for name, value in measure(BATCHES.dataset).items():
            self.assertAlmostEqual(run.evaluation[name], value, 6)

    def test_unsupported_optimizers_are_refused_by_name(self):
        model = create_model()
        for optimizer in (
            schedulefree.ScheduleFreeWrapper(torch.optim.SGD(model.parameters(), 0.1)),
            schedulefree.AdamWScheduleFreeClosure(model.parameters()),
        ):
            with self.assertRaisesRegex(TypeError, f"^{type(optimizer).__name__} "):
                muster.Run(model, optimizer)
