"""``step.weigh`` with a gradient that the model injects, as a mixture of experts does for its router."""

import subprocess

import pytest
from group_support import GroupTest, group_python

MODEL = """
import copy, muster, os, torch
from torch import nn
from torch.testing import assert_close
from torch.utils.data import DataLoader

class Inject(torch.autograd.Function):
    @staticmethod
    def forward(context, hidden, auxiliary):
        return hidden.clone()

    @staticmethod
    def backward(context, gradient):
        return gradient, torch.ones(())

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.router = nn.Linear(4, 4, bias=False), nn.Linear(4, 2, bias=False)

    def forward(self, rows):
        return Inject.apply(self.body(rows), self.router(rows).square().mean()).square().mean()

model, rows = Model(), torch.randn(4, 4)
plain = copy.deepcopy(model)
# Equal weights, unequal ones, and none for one member or for a whole shard.
WEIGHTS = torch.tensor([[100, 100, 100, 100], [100, 300, 50, 150], [0, 100, 100, 100], [0, 0, 100, 300]]).float()

def check(run, router_weights):
    for step in run.steps(DataLoader(rows, 4), count=len(WEIGHTS)):
        weights = WEIGHTS[run.step]
        for batch in step:
            step.weigh(weights[step.shard])
            model(batch).backward()
        for name, shares in (("body", weights), ("router", router_weights(weights))):
            layer = getattr(plain, name)
            loss = layer(rows).square().mean(1) @ shares / shares.sum()
            gradient = getattr(model, name).weight.grad
            gradient = gradient.full_tensor() if hasattr(gradient, "full_tensor") else gradient
            assert_close(gradient, *torch.autograd.grad(loss, layer.weight))
    print("the gradients match")
"""

# The members of a shard count equally in the injected gradient, as they do under torchrun.
IN_GROUP = """
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
mesh = init_device_mesh("cpu", (2, int(os.environ["WORLD_SIZE"]) // 2), mesh_dim_names=("dp", "other"))["dp"]
fully_shard(model, mesh=mesh)
check(muster.Run(model, data_mesh=mesh), lambda weights: weights.view(2, 2).mean(1).repeat_interleave(2))
"""


class WeightsTest(GroupTest):
    def test_injected_gradient_keeps_its_size_in_a_group(self):
        self.assertIn("the gradients match", self.run_groups(self.folder(main=MODEL + IN_GROUP)))

    @pytest.mark.full
    def test_weights_are_compared_within_a_data_mesh_that_leaves_out_members(self):
        self.assertIn("the gradients match", self.run_groups(self.folder(main=MODEL + IN_GROUP), size=4))

    def test_injected_gradient_is_exact_without_groups(self):
        main = MODEL + "check(muster.Run(model, shards=4), lambda weights: weights)"
        output = subprocess.check_output([group_python(), "main.py"], cwd=self.folder(main=main), text=True)
        self.assertIn("the gradients match", output)
