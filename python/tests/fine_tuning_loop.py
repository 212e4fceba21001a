"""Programs for test_state_ranks.py. FAULTS lists kills such as ``update:3``. Each happens once per directory."""

import hashlib
import json
import os
import signal
import sys
import threading
from contextlib import suppress

import muster
import torch
from torch import nn, optim


def maybe_kill(point, run):
    if (name := f"{point}:{run.step}") in os.environ["FAULTS"].split():
        with suppress(FileExistsError):
            os.mkdir(name)
            os.kill(os.getpid(), signal.SIGKILL)


def fine_tune():
    """Train a float32 head on bfloat16 layers. One is unfrozen at step 2, and one is added at step 4."""
    base = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.Dropout(0.2), nn.Linear(4, 4)).bfloat16()
    model = nn.ModuleDict({"base": base, "head": nn.Linear(4, 1)})
    base[:3].requires_grad_(False)
    optimizer = optim.AdamW([*base[2:].parameters(), *model.head.parameters()], 0.01)
    run = muster.Run(model, optimizer, shards=4, unfreeze=[base[:3]])

    def loss(x):
        return (model.head(base(x.bfloat16()).float()) - x[:, :1]).square().mean()

    def measure(x):
        model.head.bias.data.add_(1)
        maybe_kill("evaluation", run)
        return {"loss": loss(x)}

    run.evaluate(data, measure, 3, 8)
    for step in run.steps(data, 8, 2):
        if run.step == 2:
            base[2].requires_grad_(True)
        if run.step == 4:
            optimizer.add_param_group({"params": base[0].requires_grad_(True).parameters(), "lr": 0.003})
        for x in step:
            maybe_kill("shard", run)
            loss(x).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        base[4].weight.data.clamp_(-0.4, 0.4)
        maybe_kill("update", run)
    run.export("run.safetensors")
    moments = [value for parameter in model.parameters() for _, value in sorted(optimizer.state[parameter].items())]
    result = [tensor.tolist() for tensor in [*model.parameters(), *moments]]
    # These changes after the loop must not reach the checkpoint.
    for tensor in [*model.parameters(), *moments]:
        tensor.data.zero_()
    return [result, run.evaluation]


def k_means():
    """Cluster without a model or an optimizer."""
    run = muster.Run(shards=4)
    run.state["centers"] = data[:3].clone()
    for step in run.steps(data, 32, 6):
        for points in step:
            maybe_kill("shard", run)
            members = nn.functional.one_hot(torch.cdist(points, run.state["centers"]).argmin(1), 3).float()
            step.add(points=members.T @ points, counts=members.sum(0)[:, None])
        run.state["centers"] = step.sums["points"] / step.sums["counts"]
        maybe_kill("update", run)
        if run.step == 4 and "lock" in os.environ["FAULTS"]:
            run.state["guard"] = threading.Lock()
    return run.state["centers"].tolist()


torch.manual_seed(0)
data = torch.randn(32, 4)
digest = hashlib.sha256(json.dumps(globals()[sys.argv[1]]()).encode()).hexdigest()
with open("digests", "a") as file:
    file.write(f"{digest}\n")
