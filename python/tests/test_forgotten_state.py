"""Tests that the tensors, arrays and modules beside a loop are saved or refused if training needs them."""

import copy
import json
import os
import pickle
from collections import deque
from unittest import mock

import muster
import numpy as np
import pytest
import torch
from muster._warnings import Refusal
from restart_simulation import run_program
from torch import nn


@pytest.fixture(autouse=True)
def without_earlier_compilations():
    """Arrays and numbers are not followed once any test of this process has compiled code."""
    with mock.patch("muster._internals.pytorch.has_compiled", return_value=False):
        yield


DATA = torch.utils.data.TensorDataset(torch.randn(32, 4, generator=torch.Generator().manual_seed(0)), torch.arange(32))


class Extra:
    """Adds something to a loop. Its attributes are the variables under test."""

    width = 8

    def __init__(self, model):
        self.prepare(model)

    def prepare(self, model):
        pass

    def before(self, model, step):
        pass

    def inner(self, outputs, inputs, rows):
        return outputs

    def after(self, model, step):
        pass

    def result(self):
        return None


def train(kind, shards=2, count=12, compile_loss=False):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, kind.width), nn.Linear(kind.width, 4))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    extra = kind(model)
    inner = torch.compile(extra.inner, backend="eager", fullgraph=True) if compile_loss else extra.inner
    run = muster.Run(model, optimizer, shards=shards)
    for step in run.steps(DATA, batch_size=8, count=count):
        extra.before(model, run.step)
        for inputs, rows in step:
            inner(model(inputs), inputs, rows).square().mean().backward()
        optimizer.step()
        extra.after(model, run.step)
    return model[0].weight[:2].tolist(), extra.result()


class RunningMean(Extra):
    def prepare(self, model):
        self.state = torch.zeros(4)

    def inner(self, outputs, inputs, rows):
        self.state.lerp_(outputs.detach().mean(0), 0.2)
        return outputs - self.state


class Replaced(RunningMean):
    def inner(self, outputs, inputs, rows):
        self.state = 0.8 * self.state + 0.2 * outputs.detach().mean(0)
        return outputs / (1 + self.state.abs())


class ThroughData(RunningMean):
    def inner(self, outputs, inputs, rows):
        self.state.data.mul_(0.8).add_(inputs.mean(0))
        return outputs - self.state


class ThroughItem(RunningMean):
    def inner(self, outputs, inputs, rows):
        self.state += inputs.mean(0)
        return outputs / (1 + self.state[0].item() ** 2)


class Lazy(RunningMean):
    """StyleGAN's penalty, which applies to every third step."""

    def before(self, model, step):
        self.is_due = step % 3 == 0

    def inner(self, outputs, inputs, rows):
        if not self.is_due:
            return outputs
        mean = self.state.lerp(outputs.mean(0), 0.2)
        self.state.copy_(mean.detach())
        return outputs - mean


class Bank(Extra):
    def prepare(self, model):
        self.state = torch.zeros(32, 4)

    def inner(self, outputs, inputs, rows):
        targets = self.state[rows]
        self.state[rows] = outputs.detach()
        return outputs - targets


class Queue(Extra):
    def prepare(self, model):
        self.state = deque([torch.zeros(4)], maxlen=2)

    def inner(self, outputs, inputs, rows):
        negatives = torch.stack(list(self.state))
        self.state.append(outputs.detach().mean(0))
        return outputs @ negatives.T + outputs.sum()


class Recurrent(Extra):
    def prepare(self, model):
        self.state = (torch.zeros(4), torch.zeros(4))

    def inner(self, outputs, inputs, rows):
        hidden, cell = (each.detach() for each in self.state)
        self.state = (outputs.mean(0) + hidden).tanh(), outputs.mean(0) * cell
        return outputs + self.state[0]


class Normalizer(Extra):
    def prepare(self, model):
        self.state = np.ones(4)

    def inner(self, outputs, inputs, rows):
        self.state += np.square(inputs.numpy()).mean(0)
        return outputs * torch.from_numpy(inputs.numpy() / np.sqrt(self.state + 1e-8)).float()


class Baseline(Extra):
    def prepare(self, model):
        self.state = 0.0

    def inner(self, outputs, inputs, rows):
        self.state = 0.9 * self.state + 0.1 * outputs.mean().item()
        return outputs - self.state


class Centering(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(4))

    def forward(self, outputs):
        centered = outputs - self.center
        self.center = self.center.lerp(outputs.detach().mean(0), 0.1)
        return centered


class LossModule(Extra):
    def prepare(self, model):
        self.state = Centering()

    def inner(self, outputs, inputs, rows):
        return self.state(outputs)


CARRIED = [
    RunningMean,
    Replaced,
    ThroughData,
    ThroughItem,
    Lazy,
    Bank,
    Queue,
    Recurrent,
    Normalizer,
    Baseline,
    LossModule,
]


@pytest.mark.parametrize("kind", CARRIED)
def test_state_that_the_inner_loop_carries_is_refused_with_several_shards(kind):
    with pytest.raises(Refusal, match=r"inner loop changes \S*extra\.state.*buffer.*MUSTER_ALLOW=unsaved-variable"):
        train(kind, count=4)


@pytest.mark.parametrize("kind", CARRIED)
def test_state_that_the_inner_loop_carries_is_saved_with_one_shard(kind):
    assert run_program(lambda: train(kind, shards=1), crashes=[3, 7])[0] == untraced(kind, shards=1)


def test_refusal_can_be_accepted():
    with mock.patch.dict(os.environ, MUSTER_ALLOW="unsaved-variable"):
        result, _, warnings = run_program(lambda: train(RunningMean))
    assert result == untraced(RunningMean)
    assert sum("MUSTER_ALLOW=unsaved-variable" in warning for warning in warnings) == 1


def untraced(kind, **options):
    with mock.patch("muster._loop.forgotten.ForgottenState._is_due", return_value=False):
        return train(kind, **options)


class Metrics(Extra):
    def prepare(self, model):
        self.total = torch.zeros(())
        self.with_graph = torch.zeros(())
        self.last = None
        self.running = 0.0
        self.counts = np.zeros(4)
        self.peak = np.float64(0)
        self.history = []

    def inner(self, outputs, inputs, rows):
        self.total += outputs.detach().sum()
        self.with_graph = self.with_graph + outputs.sum()
        self.last = outputs.detach()
        self.running = 0.9 * self.running + outputs.sum().item()
        np.add.at(self.counts, outputs.argmax(1).numpy(), 1)
        self.peak = np.maximum(self.peak, self.counts.std())
        self.history += [self.total / 2, self.running / 2, self.counts / self.counts.sum()]
        text = f"{self.total:.3f} {self.running:.3f} {self.counts} {self.counts.round(1)!r} {self.peak!r}"
        self.history += [text, json.dumps(self.running), pickle.loads(pickle.dumps((self.running, self.counts)))]
        self.history += [{"loss": self.running / 2}, torch.Tensor(self.counts), torch.FloatTensor([self.running])]
        return outputs + torch.zeros_like(self.total).type_as(self.total)

    def result(self):
        values = [self.total, self.last, self.running, self.counts, self.peak, *self.history]
        return repr(values), [type(each["loss"] if type(each) is dict else each) for each in values]


class Scratch(Extra):
    def prepare(self, model):
        self.noise = torch.empty(4)
        self.one_hot = torch.zeros(32)
        self.array = np.zeros(4, np.float32)

    def inner(self, outputs, inputs, rows):
        self.noise.normal_().mul_(0.1)
        self.array[:] = inputs[0].numpy()
        self.array *= 2
        self.one_hot.zero_().scatter_(0, rows, 1.0)
        return outputs + self.noise + self.one_hot[:4] + torch.tensor(self.array)


class Cache(Extra):
    def prepare(self, model):
        self.features = torch.full((32, 4), torch.nan)
        self.features[::2] = 1.0
        self.by_row = {}
        self.table = torch.ones(1)

    def inner(self, outputs, inputs, rows):
        targets = []
        for row, values in zip(rows.tolist(), inputs, strict=True):
            if self.features[row].isnan().any():
                self.features[row] = values.sin()
            targets.append(self.features[row] + self.by_row.setdefault(row % 8, torch.tensor(row % 8)))
        if len(self.table) <= rows.max():
            self.table = torch.cat([self.table, torch.ones(int(rows.max()))])
        return outputs - torch.stack(targets) * self.table[rows, None]


class CopiesForLogging(Extra):
    width = 4096

    def prepare(self, model):
        self.evaluated = copy.deepcopy(model).bfloat16()
        self.previous = copy.deepcopy(model.state_dict())
        self.squares = [torch.zeros_like(each) for each in model.parameters()]
        self.losses = np.zeros(100_000)
        self.table = None

    def before(self, model, step):
        for key, value in model.state_dict().items():
            self.previous[key].copy_(value)

    def inner(self, outputs, inputs, rows):
        return outputs if self.table is None else outputs * self.table[:4]

    def after(self, model, step):
        self.evaluated.load_state_dict(model.state_dict())
        for squares, parameter in zip(self.squares, model.parameters(), strict=True):
            squares += parameter.grad.square()
        self.losses[step] = 1.0
        if self.table is None:
            self.table = torch.ones(100_000)


@pytest.mark.parametrize("kind", [Metrics, Scratch, Cache, CopiesForLogging])
@pytest.mark.parametrize("shards", [1, 2])
def test_harmless_variables_change_nothing(kind, shards):
    assert train(kind, shards) == untraced(kind, shards=shards)


class CompiledMetric(RunningMean):
    def inner(self, outputs, inputs, rows):
        self.state += outputs.detach().mean(0)
        return outputs

    def result(self):
        return self.state.tolist(), type(self.state)


@pytest.mark.full
def test_compiled_code_may_change_a_traced_tensor():
    try:
        assert train(CompiledMetric, compile_loss=True) == untraced(CompiledMetric)
    finally:
        torch.compiler.reset()


class Average(Extra):
    def prepare(self, model):
        self.state = copy.deepcopy(model).requires_grad_(False)

    def after(self, model, step):
        for average, parameter in zip(self.state.parameters(), model.parameters(), strict=True):
            average.data.mul_(0.999).add_(parameter.data, alpha=0.001)

    def result(self):
        return [each.flatten()[:8].tolist() for each in self.state.parameters()]


class RareAverage(Average):
    def after(self, model, step):
        if step % 5 == 4:
            super().after(model, step)


class AverageInDict(Extra):
    def prepare(self, model):
        self.state = copy.deepcopy(model.state_dict())

    def after(self, model, step):
        self.state = {key: self.state[key].lerp(value, 0.1) for key, value in model.state_dict().items()}

    def result(self):
        return [each.flatten()[:8].tolist() for each in self.state.values()]


class TargetNetwork(Average):
    def prepare(self, model):
        self.state = copy.deepcopy(model)

    def inner(self, outputs, inputs, rows):
        with torch.no_grad():
            targets = self.state(inputs)
        return outputs - 0.5 * targets

    def after(self, model, step):
        if step % 3 == 0:
            self.state.load_state_dict(model.state_dict())


class Prototypes(Extra):
    def prepare(self, model):
        self.state = torch.zeros(self.width, 8)

    def inner(self, outputs, inputs, rows):
        return outputs - self.state[0, :4]

    def after(self, model, step):
        self.state += torch.randn(8)


UPDATED = [Average, RareAverage, AverageInDict, TargetNetwork, Prototypes]


@pytest.mark.parametrize("kind", UPDATED)
def test_small_state_of_the_outer_loop_is_saved(kind):
    result, _, warnings = run_program(lambda: train(kind), crashes=[1, 6, 11])
    assert (result, warnings) == (train(kind), [])


@pytest.mark.parametrize("kind", UPDATED)
def test_large_state_of_the_outer_loop_is_refused(kind):
    with pytest.raises(Refusal, match=r"extra\.state .* pass it to muster\.Run.*unsaved-variable"):
        train(type("Large", (kind,), {"width": 8192}))


def test_module_with_its_own_optimizer_is_refused():
    class Critic(Extra):
        def prepare(self, model):
            self.critic = nn.Linear(4, 1)
            self.optimizer = torch.optim.SGD(self.critic.parameters(), 0.1)

        def inner(self, outputs, inputs, rows):
            return self.critic(outputs)

        def after(self, model, step):
            self.optimizer.step()

    with pytest.raises(Refusal, match=r"extra\.optimizer trains parameters that were not passed to muster\.Run"):
        train(Critic, count=1)


def test_other_name_for_a_part_of_a_saved_object_is_not_refused():
    class Saved(Average):
        def state_dict(self):
            return self.state.state_dict()

        def load_state_dict(self, state_dict):
            self.state.load_state_dict(state_dict)

    model = nn.Sequential(nn.Linear(4, 8192), nn.Linear(8192, 4))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    average = Saved(model)
    teacher = average.state
    for step in muster.Run(model, optimizer, average, shards=2).steps(DATA, batch_size=8, count=4):
        for inputs, _ in step:
            (model(inputs) - 0.5 * teacher(inputs)).square().mean().backward()
        optimizer.step()
        average.after(model, step)


def test_average_on_a_device_is_refused_although_no_change_is_noticed():
    with (
        mock.patch("muster._state.state.State.computes_on_device", True),
        mock.patch("muster._loop.forgotten.is_on_device", return_value=True),
        mock.patch("muster._scan.watch._host_bytes", return_value=b""),
    ):
        train(CopiesForLogging)
        with pytest.raises(Refusal, match=r"extra\.state is a moving average"):
            train(Average, count=2)
