"""Tests of the refusal of Megatron's objects, with imitations. The suite ``megatron`` repeats them with real ones."""

import sys

import muster
import pytest
import torch
from torch import nn


class MegatronOptimizer:
    def __init__(self, optimizer):
        self.optimizer = optimizer

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


class ChainedOptimizer(MegatronOptimizer):
    pass


def model_and_optimizer():
    model = nn.Linear(1, 1)
    return model, torch.optim.Adam(model.parameters())


@pytest.mark.parametrize("kind", [MegatronOptimizer, ChainedOptimizer, type("OwnOptimizer", (ChainedOptimizer,), {})])
def test_optimizer_is_refused_by_name(kind):
    model, inner = model_and_optimizer()
    for parts in [(model, kind(inner)), (model, inner, kind(inner))]:
        with pytest.raises(TypeError, match=f"Megatron's {kind.__name__},.*examples/megatron"):
            muster.Run(*parts)


def test_model_with_gradients_in_megatrons_buffers_is_refused(monkeypatch):
    monkeypatch.setitem(sys.modules, "megatron.core", sys)
    model, inner = model_and_optimizer()
    model.bias.main_grad = torch.zeros(1)
    with pytest.raises(TypeError, match=r"the gradient of bias is in main_grad.*examples/megatron"):
        muster.Run(model, inner)


def test_attribute_named_main_grad_is_allowed_without_megatron():
    model, optimizer = model_and_optimizer()
    model.bias.main_grad = torch.zeros(1)
    muster.Run(model, optimizer)
