"""Trains with FSDP in groups of three, some of which sum in another order. Files in the working directory control it.

With ``other-when-late``, that is a group that does not start as the first. With ``other-after-failure``, it is any
group that starts after a failure. ``any-order`` passes ``deterministic=False``, and ``diverge`` makes the update depend
on the order in a way that Muster cannot prevent.
"""

import os
from contextlib import nullcontext
from pathlib import Path

import muster
import torch
from faults import Faults
from muster._plan import launch_plan
from other_order import OtherOrder
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

faults = Faults(".")
is_late = not launch_plan().group["in_first_group"]
if faults.victims():
    has_other_order = Path("other-after-failure").exists()
else:
    has_other_order = is_late and Path("other-when-late").exists()

mesh = init_device_mesh("cpu", (3,))
torch.manual_seed(0)
data = torch.randn(60, 12)
model = fully_shard(nn.Sequential(nn.Linear(12, 12), nn.Tanh(), nn.Linear(12, 12)), mesh=mesh)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
with OtherOrder() if has_other_order else nullcontext():
    run = muster.Run(model, optimizer, data_mesh=mesh, deterministic=not Path("any-order").exists())
    for step in run.steps(data, batch_size=12, count=int(os.environ.get("STEPS", 12))):
        for batch in step:
            faults.reach("forward", run.step)
            if has_other_order:
                faults.reach("reordered", run.step)
            model(batch).square().mean().backward()
        faults.reach("clip", run.step)
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        optimizer.step()
        if has_other_order and Path("diverge").exists():
            model[0].bias.detach().mul_(0.999)
