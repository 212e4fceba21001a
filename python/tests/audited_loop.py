"""Trains with dropout, batch norm and random augmentation on the kind of data that ``DATA`` names.

With ``FAULT="STEP COUNT BIT MODE"``, the first process to compute COUNT other micro-batches in STEP flips a bit of its
next gradient (``once``), of all further ones (``lasting``), or is killed (``kill``). With ``noise``, no result repeats.
Commas separate several faults.
"""

import os
import signal
from collections import Counter
from contextlib import suppress

import muster
import torch
from muster._plan import launch_plan
from muster._tensors.dtensor import local
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

torch.manual_seed(0)
dtype = getattr(torch, os.environ.get("DTYPE", "float32"))
inputs = torch.randn(110, 9)


class Augmented(Dataset):
    def __len__(self):
        return len(inputs)

    def __getitem__(self, index):
        return inputs[index] + torch.randn(9) / 10


class Sequential(IterableDataset):
    def __iter__(self):
        return iter(inputs)


class Fault:
    def __init__(self, text):
        *numbers, self.mode = text.split()
        self.step, self.count, self.bit = map(int, numbers)
        self.counts = Counter()
        self.is_active = False

    def after_backward(self, step, gradient):
        self.is_active &= self.mode == "lasting"
        if (step, self.counts[step]) == (self.step, self.count):
            with suppress(FileExistsError), open(f"victim-{step}", "x") as file:
                file.write(os.environ["MUSTER_RANK_RANK"])
                self.is_active = True
        self.counts[step] += 1
        if self.mode == "noise":
            gradient += int.from_bytes(os.urandom(2), "little") / 1e6
        elif self.is_active and self.mode == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        elif self.is_active:
            local(gradient).view(-1).view(torch.uint8)[self.bit // 8] ^= 1 << self.bit % 8


model = nn.Sequential(nn.Linear(8, 301), nn.BatchNorm1d(301), nn.ReLU(), nn.Dropout(0.2), nn.Linear(301, 1)).to(dtype)
mesh = None
if launch_plan().is_in_group:
    from torch.distributed.fsdp import fully_shard

    # Groups do not support running statistics.
    del model[1]
    mesh = torch.distributed.init_device_mesh("cpu", (int(os.environ["WORLD_SIZE"]),))
    fully_shard(model, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
run = muster.Run(model, optimizer, data_mesh=mesh)
faults = [Fault(text) for text in os.environ.get("FAULT", "").split(",") if text]
data, options = {
    "dataset": (Augmented(), {"batch_size": 24}),
    "loader": (DataLoader(Augmented(), 24, shuffle=True, num_workers=1), {}),
    "iterable": (DataLoader(Sequential(), 24), {}),
    "stream": (muster.Stream(lambda shard, count: inputs[shard::count].split(4)), {"accumulate": 2}),
}[os.environ.get("DATA", "dataset")]
for step in run.steps(data, count=8, **options):
    for batch in step:
        loss = (model(batch[:, :8].to(dtype)) - batch[:, 8:]).square().mean()
        loss.backward()
        for fault in faults:
            fault.after_backward(run.step + 1, model[0].weight.grad)
        run.log(loss=loss, size=len(batch))
    optimizer.step()
