"""A training script with cheap steps, whose state is large enough for sliced checkpoints.

``DEVICE`` is "cuda" or "cpu". With ``DIVERGES``, one value of the first rank's optimizer differs from the others'.
"""

import json
import os

import gpu_standin
import muster
import torch
from kills import kill_point
from muster._host.rank import Status
from muster._reduction.resident import Resident
from torch import nn
from torch.utils.data import TensorDataset

device = os.environ["DEVICE"]
torch.manual_seed(0)
data = TensorDataset(torch.randn(12, 1500))
model = nn.Sequential(nn.Linear(1500, 1501), nn.BatchNorm1d(1501), nn.Linear(1501, 3).bfloat16()).to(device)
optimizer = torch.optim.AdamW(model.parameters(), amsgrad=True, foreach=False)
run = muster.Run(model, optimizer, shards=3)
if "HOST_CHECKSUMS" in os.environ and run.is_first:
    # If the device does not compute the checksums, the rank takes the snapshot from the host copy.
    execute = Resident.execute

    def execute_without_checksums(self, command):
        if command["name"] != "snapshot" or not command["plan"]["summed"]:
            return execute(self, command)
        open(os.environ["HOST_CHECKSUMS"], "w").close()
        return Status()

    Resident.execute = execute_without_checksums
for step in run.steps(data, 12, count=int(os.environ["STEPS"])):
    for (x,) in step:
        kill_point("forward", run.step + 1, run.is_first)
        model[2](model[:2](x.to(device)).bfloat16()).float().square().mean().backward()
    optimizer.step()
    if "DIVERGES" in os.environ and run.is_first:
        optimizer.state[model[0].weight]["exp_avg"][7, 7].add_(1)
    num_bytes = gpu_standin.counters()["bytes_to_host"]
    print("step", json.dumps({"step": run.step + 1, "pid": os.getpid(), "bytes": num_bytes}), flush=True)
