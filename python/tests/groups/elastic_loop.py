"""Trains a model that no group size divides evenly: ``elastic_loop.py FOLDER STEPS [VARIANT...]``.

Without a replica group, the model is not sharded. Files in the folder control it, as in ``sharded_loop.py``.
"""

import os
import sys
import time
from pathlib import Path

import muster
import torch
import torch.nn.functional as F
from faults import Faults
from muster._plan import launch_plan
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader, TensorDataset

# Without groups, parameters have another alignment, which changes the rounding of MKL's default kernels on AMD CPUs.
os.environ["MKL_CBWR"] = "AUTO,STRICT"

IGNORED = -100
folder = Path(sys.argv[1])
num_steps = int(sys.argv[2])
variants = sys.argv[3:]
is_sharded = launch_plan().is_in_group


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(23, 13)
        self.head = nn.Linear(13, 23)
        self.head.weight = self.embedding.weight
        self.block = nn.Sequential(nn.Linear(13, 37), nn.GELU(), nn.Dropout(0.2), nn.Linear(37, 13))
        self.block[0].bias.requires_grad = False
        # With one row, these have an empty part on all members but the first. The second one is not used.
        self.gates = nn.ModuleList([nn.Linear(13, 1), nn.Linear(13, 1)])

    def forward(self, tokens):
        hidden = self.embedding(tokens)
        gate = self.gates[step.shard % 2 if self.training and "branch" in variants else 0]
        return self.head(hidden + gate(hidden).sigmoid() * self.block(self.block(hidden)))


def samples(count):
    """Return sequences, of which many have no target."""
    tokens = torch.randint(23, (count, 6))
    is_padding = torch.arange(5) >= torch.randint(-2, 6, (count, 1))
    return TensorDataset(tokens[:, :-1], tokens[:, 1:].masked_fill(is_padding, IGNORED))


def loss_of(tokens, targets):
    total = F.cross_entropy(model(tokens).float().flatten(0, 1), targets.flatten(), reduction="sum")
    return total / (targets != IGNORED).sum()


def reach(point):
    if is_sharded:
        Faults(folder).reach(point, run.step)
    # A test can insert a statement, with a variant such as `clip:print(run.step)`.
    for variant in variants:
        if variant.startswith(f"{point}:"):
            exec(variant.partition(":")[2])


torch.manual_seed(0)
model = Model()
mesh = None
if is_sharded:
    size = int(os.environ["WORLD_SIZE"])
    shape = (size, 1) if "replicated" in variants else (size,)
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("outer", "inner")[: len(shape)])
    policy = MixedPrecisionPolicy(torch.bfloat16 if "bfloat16" in variants else None)
    for module in (model.block, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)

optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
run = muster.Run(model, optimizer, data_mesh=mesh)
run.evaluate(samples(9), lambda batch: {"loss": loss_of(batch[0], batch[0])}, every=2, batch_size=2)
# An epoch's last batch leaves most shards empty.
loader = DataLoader(samples(36), batch_size=17, shuffle=True)
for step in run.steps(loader, count=num_steps, micro_batch_size=2 if "micro-batches" in variants else None):
    for tokens, targets in step:
        reach("forward")
        step.weigh((targets != IGNORED).sum())
        loss = loss_of(tokens, targets)
        loss.backward()
        reach("backward")
        run.log(loss=loss)
    reach("clip")
    run.state["norm"] = run.clip_grad_norm_(model.parameters(), 0.5).item()
    optimizer.step()
    reach("updated")
    if (folder / "slow").exists():
        time.sleep(0.25)
    if (folder / "stop").exists():
        run.stop()
run.export(folder / "weights.safetensors")
if run.is_first:
    (folder / "result").write_text(f"{run.step} {run.means} {run.evaluation} {run.state}")
