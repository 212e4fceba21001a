"""A torchrun script that resumes from its own checkpoint."""

import os
import sys

import torch
import torch.distributed as dist
from crash_once import crash_once
from safetensors.torch import save_file

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
checkpoint = f"{sys.argv[1]}.pt"
first_step = 0
if os.path.exists(checkpoint):
    first_step, state = torch.load(checkpoint)
    model.load_state_dict(state)
for step in range(first_step, 10):
    torch.manual_seed(2 * step + dist.get_rank())
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    if step == 3 and dist.get_rank() == 0:
        torch.save((step + 1, model.state_dict()), checkpoint)
    if step == 6:
        crash_once()
if dist.get_rank() == 0:
    save_file(model.state_dict(), sys.argv[1])
dist.destroy_process_group()
