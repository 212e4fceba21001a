"""Tests that changes to gradients and parameters in the inner loop are refused only if they change the result."""

import os
from functools import partial
from unittest import mock

import muster
import pytest
import torch
import torch.nn.functional as F
from loops import DATA, INPUTS, LABELS, captured_warnings, classify, compare, standard_loop, start, train, two_layers
from muster._warnings import Refusal
from torch import nn
from torch.utils.data import TensorDataset


def loop(model, optimizer, steps, change):
    for step in steps:
        optimizer.zero_grad()
        for x, y in step:
            classify(model, x, y).backward()
            change(model)
        optimizer.step()


def clip_by_norm(model):
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)


def clip_by_value(model):
    nn.utils.clip_grad_value_(model.parameters(), 0.02)


def clamp_through_data(model):
    for parameter in model.parameters():
        parameter.grad.data.clamp_(-0.02, 0.02)


def normalize(model):
    model[0].weight.grad = model[0].weight.grad / model[0].weight.grad.norm()


def decay_through_data(model):
    model[0].bias.data.mul_(0.9)


def mask(model):
    model[0].weight.grad[::2] = 0


def halve(model):
    for parameter in model.parameters():
        parameter.grad /= 2


def add_penalty(model):
    for parameter in model.parameters():
        parameter.grad.add_(parameter.detach().sign(), alpha=0.01)


def center(model):
    model[0].weight.grad -= model[0].weight.grad.mean(1, keepdim=True)


def clip_nothing(model):
    nn.utils.clip_grad_norm_(model.parameters(), 1e6)


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (clip_by_norm, "micro-batch-clipping"),
        (clip_by_value, "micro-batch-clipping"),
        (clamp_through_data, "micro-batch-clipping"),
        (normalize, "micro-batch-clipping"),
        (decay_through_data, "micro-batch-update"),
    ],
)
def test_change_that_depends_on_the_split_is_refused_unless_there_is_one_pass(change, name):
    with pytest.raises(Refusal, match=f"after the inner loop.*MUSTER_ALLOW={name}"):
        compare(partial(loop, change=change))
    with mock.patch.dict(os.environ, MUSTER_ALLOW=name):
        distance, (warning,) = compare(partial(loop, change=change))
    assert distance > 1e-3
    assert f"MUSTER_ALLOW={name}" in warning

    distance, warnings = compare(partial(loop, change=change), shards=1)
    # Only the order of the samples differs from that of the plain loop.
    assert distance < 1e-4
    assert ["if the step is interrupted" in text for text in warnings] == ([True] if "update" in name else [])


@pytest.mark.parametrize("change", [mask, halve, add_penalty, center, clip_nothing])
def test_linear_change_matches_the_plain_loop_and_only_warns(change):
    distance, (warning,) = compare(partial(loop, change=change))
    assert distance < 1e-4
    assert "the inner loop changes the gradient of 0.weight" in warning


@pytest.mark.parametrize(
    "constrain",
    [lambda weight: weight.clamp_(-0.2, 0.2), lambda weight: weight.copy_(weight.renorm(2, dim=0, maxnorm=0.3))],
)
def test_constraint_in_the_forward_pass_matches_the_plain_loop_and_only_warns(constrain):
    def make_model():
        model = two_layers()
        model[0].register_forward_pre_hook(lambda layer, _: (constrain(layer.weight.data), None)[1])
        return model

    distance, (warning,) = compare(standard_loop(classify), make_model)
    assert distance < 1e-4
    assert "right only for a constraint" in warning


def test_small_penalty_is_not_taken_for_a_factor():
    torch.manual_seed(0)
    model = nn.Linear(4, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with captured_warnings() as warnings:
        for step in muster.Run(model, optimizer, shards=4).steps(INPUTS, 16, 100):
            for inputs in step:
                (model(inputs) - 1).square().mean().backward()
                model.weight.grad.add_(model.weight.detach(), alpha=0.03)
            optimizer.step()
    assert len(warnings) == 1


def test_rows_of_an_embedding_may_have_their_own_constant_factors():
    def scale_rows(model, optimizer, steps):
        for step in steps:
            optimizer.zero_grad()
            for tokens, labels in step:
                classify(model, tokens, labels).backward()
                model.weight.grad[:2] *= 0.1
            optimizer.step()

    data = TensorDataset(torch.arange(4), LABELS[:4])
    distance, (warning,) = compare(scale_rows, lambda: nn.Embedding(4, 3), data)
    assert distance < 1e-4
    assert "the inner loop changes the gradient of weight" in warning


def test_gradient_of_a_sum_may_be_divided_by_its_weight():
    def divide(model, optimizer, steps):
        for step in steps:
            optimizer.zero_grad()
            for x, y in step:
                weights = 1.0 + y
                (F.cross_entropy(model(x), y, reduction="none") * weights).sum().backward()
                step.weigh(weights.sum())
                for parameter in model.parameters():
                    parameter.grad /= weights.sum()
            optimizer.step()

    distance, _ = compare(divide)
    assert distance < 1e-4


def test_clipping_is_refused_before_the_first_update_that_it_changes():
    model, optimizer, run = start()

    def clip(*_):
        nn.utils.clip_grad_norm_(model.parameters(), 0.01 if run.step == 20 else 1e6)

    with pytest.raises(Refusal, match="micro-batch-clipping"):
        train(model, optimizer, run, epochs=30, inner=clip)
    assert run.step == optimizer.state[model[0].weight]["step"] == 20


@pytest.mark.parametrize(
    ("data", "options"),
    [
        (DATA, {"batch_size": 16, "micro_batch_size": 8}),
        (muster.Stream(lambda *_: zip(INPUTS.split(2), LABELS.split(2), strict=True)), {"accumulate": 2}),
    ],
)
def test_clipping_is_refused_if_one_shard_has_several_micro_batches(data, options):
    torch.manual_seed(0)
    model = two_layers()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    steps = muster.Run(model, optimizer, shards=1).steps(data, count=3, **options)
    with captured_warnings(), pytest.raises(Refusal, match="micro-batch-clipping"):
        loop(model, optimizer, steps, clip_by_norm)
