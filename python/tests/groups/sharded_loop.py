"""Trains the Llama example in one of five layouts: ``sharded_loop.py FOLDER LAYOUT STEPS [WIDTH LAYERS]``.

Files in the folder control it: ``stop`` ends training, ``slow`` leaves the CPUs to a starting group, and ``faults.py``
has the others.
"""

import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import muster
import torch
import torch.distributed as dist
import torch.nn.functional as F
from faults import Faults
from llama import FeedForward, Llama, next_byte_loss, read_windows, shard
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.nn.functional import all_to_all_single
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

folder = Path(sys.argv[1])
layout = sys.argv[2]
num_steps = int(sys.argv[3])
width, num_layers = map(int, sys.argv[4:] or (32, 1))
faults = Faults(folder)
size = int(os.environ["WORLD_SIZE"])
position = int(os.environ["RANK"])


class Experts(nn.Module):
    """One expert per member. Each takes an equal share of every member's tokens, ordered by a learned score."""

    def __init__(self):
        super().__init__()
        self.router = nn.Linear(width, 1)
        self.experts = nn.ModuleDict({str(position): [FeedForward(width) for _ in range(size)][position]})

    def forward(self, hidden):
        tokens = hidden.flatten(0, 1)
        scores = self.router(tokens).sigmoid()
        order = scores[:, 0].argsort(stable=True)
        outputs = self.experts[str(position)](all_to_all_single(torch.empty_like(tokens), tokens[order]))
        outputs = all_to_all_single(torch.empty_like(tokens), outputs)[order.argsort()]
        return hidden + (scores * outputs).view_as(hidden)


def compute(windows):
    loss = next_byte_loss(model, windows)
    faults.reach("backward", run.step)
    loss.backward()
    run.log(loss=loss)


def compute_in_pipeline(windows):
    if position == 0:
        pipeline.step(windows[:, :-1])
    else:
        pipeline.step(target=windows[:, 1:], losses=(losses := []))
        run.log(loss=sum(losses) / len(losses))
    faults.reach("backward", run.step)


def measure(windows):
    faults.reach("evaluate", run.step)
    return {"loss": next_byte_loss(model, windows)}


if "GROUP_TIMEOUT_S" in os.environ:
    dist.init_process_group("gloo", timeout=timedelta(seconds=int(os.environ["GROUP_TIMEOUT_S"])))
degree = 2 if layout == "tensor" else 1
mesh = init_device_mesh("cpu", (size // degree, degree), mesh_dim_names=("dp", "tp"))
torch.manual_seed(0)
# The layout `meta` is FSDP for a model that no member could hold whole.
with torch.device("meta" if layout == "meta" else "cpu"):
    model = Llama(width, num_layers)
    data_mesh = mesh["dp"]
if layout == "pipeline":
    layers = list(model.named_children())
    model = nn.Sequential()
    data_mesh = None
    for name, layer in layers[2 * position : 2 * position + 2]:
        model.add_module(name, layer)
    stage = PipelineStage(model, position, size, torch.device("cpu"))
    pipeline = ScheduleGPipe(stage, 2, lambda logits, targets: F.cross_entropy(logits.transpose(1, 2), targets))
elif layout == "experts":
    model.blocks.append(Experts())
    fully_shard(model, mesh=data_mesh, ignored_params=set(model.blocks[-1].experts.parameters()))
else:
    shard(model, data_mesh, mesh["tp"])
    model.blocks.append(nn.Dropout(0.1))
if layout == "meta":
    torch.manual_seed(position)
    for parameter in model.to_empty(device="cpu").parameters():
        nn.init.normal_(parameter.detach().to_local(), std=0.02)

optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.99)
run = muster.Run(model, optimizer, schedule, data_mesh=data_mesh)
windows = read_windows(8)
if layout != "pipeline":
    run.evaluate(windows[:8], measure, every=3, batch_size=4)
for step in run.steps(windows, batch_size=16, count=num_steps):
    for batch in step:
        faults.reach("forward", run.step)
        (compute_in_pipeline if layout == "pipeline" else compute)(batch)
    faults.reach("clip", run.step)
    if layout in ("fsdp", "meta", "tensor"):
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    else:
        dist.barrier()
    faults.reach("step", run.step)
    optimizer.step()
    faults.reach("updated", run.step)
    schedule.step()
    if (folder / "slow").exists():
        time.sleep(0.25)
    if (folder / "stop").exists():
        run.stop()
run.export(folder / "weights.safetensors")
if run.is_first:
    (folder / "result").write_text(f"{run.step} {run.means} {run.evaluation}")
