"""Checks the random numbers of a pipeline with two stages, each of which has two tensor-parallel members."""

from collections import OrderedDict

import muster
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("pp", "tp"))
index = mesh["pp"].get_local_rank()
block = nn.Sequential(nn.Linear(64, 4), nn.Linear(4, 64), nn.Dropout())
parallelize_module(block, mesh["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
model = nn.Sequential(OrderedDict({str(index): block}))
masks = []
block.register_forward_hook(lambda _, inputs, output: masks.append(str((output == 0).tolist())))
pipeline = ScheduleGPipe(
    PipelineStage(model, index, 2, torch.device("cpu"), group=mesh["pp"].get_group()), 2, F.mse_loss
)


def compute():
    """Return the masks of both chunks, and the loop's own random numbers before and after them."""
    noise = torch.randn(2, 64)
    pipeline.step(noise) if index == 0 else pipeline.step(target=noise)
    return masks[-2:], (noise.tolist(), torch.rand(()).item())


run = muster.Run(model)
all_masks = []
for step in run.steps(range(4), batch_size=4, count=2):
    for _ in step:
        draws = compute()
        # Only a process's first call infers the shapes, so a restart must not depend on that extra pass.
        run._context.seed(step.shard)
        assert compute() == draws
        dist.all_gather_object(members := [None] * 4, draws)
        assert members[0] == members[1] and members[2] == members[3]
        assert members[0][1] == members[2][1]
        all_masks += members[0][0] + members[2][0] + compute()[0]
assert len(set(all_masks)) == len(all_masks) == 24
print("the masks are independent")
