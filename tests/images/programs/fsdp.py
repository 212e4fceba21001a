"""A replica group that shards its model with FSDP."""

import sys

import muster
import torch
import torch.distributed as dist
from crash_once import crash_once
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(160, 4), torch.randn(160, 2))
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2))
mesh = init_device_mesh("cpu", (dist.get_world_size(),))
fully_shard(model, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters())
run = muster.Run(model, optimizer, data_mesh=mesh)
for step in run.steps(data, batch_size=16, epochs=1):
    for inputs, targets in step:
        (model(inputs) - targets).square().mean().backward()
        if run.step == 5:
            crash_once()
    optimizer.step()
run.export(sys.argv[1])
