"""A training loop with one planted change. Its argument has the kind of change, the step and the tensor."""

import json
import os
import sys
from pathlib import Path

import muster
import torch
import torch.nn.functional as F
from torch import nn

KIND, STEP, TENSOR = json.loads(sys.argv[1])


def is_due(kind):
    return (kind, run.step + 1) == (KIND, STEP)


def nudge(tensor):
    """Change the last bit of the largest element."""
    flat = tensor.detach().view(-1)
    flat.view(torch.int32)[flat.abs().argmax()] ^= 1


torch.manual_seed(0)
inputs = torch.randn(320, 6)
labels = torch.randint(3, (320,))
model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(0.2), nn.Linear(8, 3))
tensors = model.state_dict(keep_vars=True)
optimizer = torch.optim.Adam([{"params": [parameter]} for parameter in model.parameters()], 0.01)
order = list(range(320))
if KIND == "initial":
    nudge(tensors[TENSOR])
elif KIND == "input":
    inputs[16 * (STEP - 1) + 5, 0] += 0.01
elif KIND == "label":
    labels[16 * STEP - 1] = (labels[16 * STEP - 1] + 1) % 3
elif KIND == "order":
    order[16 * (STEP - 1)] = 319

run = muster.Run(model, optimizer, shards=4)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(inputs, labels), 16, sampler=order)
for step in run.steps(loader, count=STEP if KIND == "length" else 20):
    for x, y in step:
        loss = F.cross_entropy(model(x), y)
        run.log(loss=loss)
        if is_due("gradient") or (is_due("transient") and Path("fault").exists()):
            loss = loss + 1e-5 * tensors[TENSOR].sum()
        if is_due("random"):
            loss = loss + int.from_bytes(os.urandom(3), "big") / 2**24 * tensors[TENSOR].sum()
        loss.backward()
    if is_due("rate"):
        next(group for group in optimizer.param_groups if group["params"][0] is tensors[TENSOR])["lr"] = 0.02
    optimizer.step()
    if is_due("bit"):
        nudge(tensors[TENSOR])
    if is_due("shift"):
        tensors[TENSOR].data.add_(0.01)
    if is_due("moment"):
        optimizer.state[tensors[TENSOR]]["exp_avg"].zero_()
