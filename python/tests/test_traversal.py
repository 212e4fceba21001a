"""Tests of modules whose attributes or overrides hide the methods that list their members."""

import ast
from pathlib import Path

import muster
import pytest
import torch
from muster._tensors import traversal
from restart_simulation import run_program
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

KINDS = ("modules", "children", "parameters", "buffers")
METHODS = (*KINDS, *(f"named_{kind}" for kind in KINDS))


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(1, 2)
        self.norm = nn.BatchNorm1d(2)

    def forward(self, inputs):
        return self.norm(self.layer(inputs))


def with_attribute(model, method):
    setattr(model, method, [torch.zeros(4)])


def with_override(function):
    def hide(model, method):
        model.__class__ = type("Overriding", (Network,), {method: function})

    return hide


HIDING = {
    "attribute": with_attribute,
    "property": with_override(property(lambda self: 3)),
    "leaves_out": with_override(lambda self: iter(())),
    "other_arguments": with_override(lambda self, stage: [stage]),
    "other_result": with_override(lambda self: {"size": 3}),
}


def train(hide=lambda model: None, is_nested=False, crashes=()):
    def program():
        network = Network()
        model = nn.Sequential(network) if is_nested else network
        tensors = [*model.parameters(), *model.buffers()]
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        hide(network)
        run = muster.Run(model, optimizer, shards=2)
        run.evaluate(torch.rand(4, 1), lambda inputs: {"mean": model(inputs).mean()}, every=2)
        for step in run.steps(torch.rand(32, 1), batch_size=8, count=4):
            for inputs in step:
                (model(inputs) - inputs).square().mean().backward()
            optimizer.step()
        return [tensor.tolist() for tensor in tensors], run.evaluation

    return run_program(program, crashes)


@pytest.mark.parametrize("hiding", HIDING)
@pytest.mark.parametrize("method", (*METHODS, "state_dict"))
def test_hidden_method_changes_nothing(method, hiding):
    assert train(lambda model: HIDING[hiding](model, method), crashes=[2]) == train(crashes=[2])


@pytest.mark.parametrize("method", METHODS)
def test_hidden_method_of_a_submodule_changes_nothing(method):
    result, _, _ = train(lambda model: with_attribute(model, method), is_nested=True, crashes=[2])
    assert result == train()[0]


@pytest.mark.parametrize("method", METHODS)
def test_members_and_their_order_are_those_of_pytorch(method):
    shared = Network()
    model = nn.Sequential(nn.Sequential(nn.Linear(1, 2, bias=False), shared), shared, Network(), shared.layer)
    model[2].layer.weight = shared.layer.weight
    model.register_module("absent", None)
    model.register_buffer("own", torch.zeros(1))

    def identities(members):
        return [(each[0], id(each[1])) if isinstance(each, tuple) else id(each) for each in members]

    assert identities(getattr(traversal, method)(model)) == identities(getattr(model, method)())


def test_wrapper_keeps_its_own_names():
    model = checkpoint_wrapper(Network())
    assert [name for name, _ in traversal.named_parameters(model)] == [name for name, _ in model.named_parameters()]


def test_members_that_only_an_override_lists_are_found():
    extra = nn.Linear(1, 1)
    model = Network()
    with_override(lambda self: [("extra", extra.weight)])(model, "named_parameters")
    assert dict(traversal.named_parameters(model)).keys() == {"extra", *dict(Network().named_parameters())}
    with_override(lambda self: [("", self), ("extra", extra)])(model, "named_modules")
    assert dict(traversal.named_parameters(model))["extra.bias"] is extra.bias


def test_package_does_not_call_the_methods():
    package = Path(muster.__file__).parent
    # The programs of `muster doctor` have their own models. Code for DDP must list the parameters as DDP does.
    paths = [path for path in package.rglob("*.py") if "_gpu_check" not in path.parts and path.name != "ddp.py"]
    calls = [
        f"{path.relative_to(package)}: {ast.unparse(node)}"
        for path in paths
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in METHODS
        if ast.unparse(node.func.value) not in ("traversal", "nn.Module")
    ]
    # The stock trainer clips the parameters that the model's own method returns.
    clipped = ["transformers/_group_loop.py: self._trainer.model.parameters()"]
    clipped += ["transformers/_update.py: model.parameters()"]
    assert sorted(calls) == clipped, "use muster._tensors.traversal"
