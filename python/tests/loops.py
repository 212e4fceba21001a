"""Small models, data and loops that the tests of ``muster.Run`` share."""

import copy
import logging
from contextlib import contextmanager
from unittest import mock

import muster
import torch
import torch.nn.functional as F
from muster._host.rank import LOAD_STATE, InProcessHost, Reply
from muster._plan import LaunchPlan
from torch import nn, optim
from torch.utils.data import TensorDataset

GENERATOR = torch.Generator().manual_seed(0)
INPUTS = torch.randn(16, 4, generator=GENERATOR)
LABELS = torch.arange(16) // 6
DATA = TensorDataset(INPUTS, LABELS)
TOKENS = torch.randn(16, 6, 4, generator=GENERATOR)
# Some sequences consist only of padding.
TARGETS = torch.randint(3, (16, 6), generator=GENERATOR).masked_fill(torch.arange(6) >= LABELS[:, None] ** 2, -100)
CLASS_WEIGHTS = torch.tensor([1.0, 0.5, 9.0])


@contextmanager
def captured_warnings():
    """Collect the messages of the ``muster`` logger."""
    messages = []
    logger = logging.getLogger("muster")
    with mock.patch.object(logger, "warning", lambda text, *args, **_: messages.append(text % args)):
        yield messages


class PlainStep(list):
    """A step of a plain loop: one batch."""

    def weigh(self, weight):
        pass


def standard_loop(loss, weight=None, before=None):
    """Return an ordinary training loop with the given loss."""

    def loop(model, optimizer, steps):
        for number, step in enumerate(steps):
            optimizer.zero_grad(set_to_none=True)
            if before:
                before(model, number)
            for x, y in step:
                loss(model, x, y).backward()
                if weight:
                    step.weigh(weight(y))
            optimizer.step()

    return loop


def classify(model, x, y):
    return F.cross_entropy(model(x), y)


def two_layers():
    return nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 3))


def compare(loop, make_model=two_layers, data=DATA, shards=4):
    """Return the weights' distance from a plain loop's, relative to that loop's total change, and the warnings."""
    torch.manual_seed(0)
    initial = make_model()
    plain = copy.deepcopy(initial)
    model = copy.deepcopy(initial)
    optimizers = [optim.SGD(module.parameters(), 0.05, momentum=0.9, weight_decay=0.1) for module in (plain, model)]
    # The dataset is one batch, so the order of its samples does not matter.
    loop(plain, optimizers[0], [PlainStep([data.tensors]) for _ in range(6)])
    with captured_warnings() as warnings:
        loop(model, optimizers[1], muster.Run(model, optimizers[1], shards=shards).steps(data, len(data), 6))
    vectors = [
        torch.cat([value.flatten().float() for value in module.state_dict().values()])
        for module in (initial, plain, model)
    ]
    return float((vectors[1] - vectors[2]).norm() / (vectors[1] - vectors[0]).norm()), warnings


def start(*others, model=None, **options):
    """Return a new model, its optimizer and their run."""
    torch.manual_seed(0)
    model = model or two_layers()
    optimizer = optim.AdamW(model.parameters(), 0.01)
    return model, optimizer, muster.Run(model, optimizer, *others, shards=4, **options)


def train(model, optimizer, run, epochs=3, inner=None, after=None):
    """Train on one batch per epoch, and return the warnings."""
    muster_local = ["warnings"]  # noqa: F841
    with captured_warnings() as warnings:
        for step in run.steps(DATA, 16, epochs):
            for x, y in step:
                classify(model, x, y).backward()
                if inner:
                    inner(step, x, y)
            optimizer.step()
            if after:
                after(step)
    return warnings


@contextmanager
def resuming(run, total_steps):
    """Make the next run resume from the state of ``run``."""
    host = run._loop.backend.host
    host.step = run.step
    host._total_steps = total_steps
    with mock.patch("muster._loop.handshake.create_host", return_value=host):
        yield


@contextmanager
def loading(run, total_steps):
    """Make the next run load a copy of the state of ``run``, as it loads a checkpoint on a rank."""

    def create_host(hello, num_shards, num_elements, length):
        host = InProcessHost(num_shards, total_steps, num_elements, length, hello["evaluation"])

        def load(*_):
            del host.request
            host.memory.copy_(run._loop.backend.host.memory)
            return Reply(LOAD_STATE, step=run.step)

        host.request = load
        return host

    plan = LaunchPlan(kind="run")
    with mock.patch.multiple("muster._loop.handshake", create_host=create_host, launch_plan=lambda: plan):
        yield
