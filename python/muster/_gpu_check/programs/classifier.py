"""A small job with many potential sources of divergence: batch norm, dropout, momentum, a scheduler, random numbers."""

import hashlib
import os
import random
import sys

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

import muster
from muster._gpu_check.programs.failures import fail_if_planned

torch.manual_seed(3)
device = os.environ.get("DEVICE", "cpu")
inputs = torch.randn(96, 1, 6, 6)
targets = (inputs.mean((1, 2, 3)) > 0).long()


class Augmented(Dataset[tuple[Tensor, Tensor]]):
    """Randomly augmented images."""

    def __len__(self) -> int:
        return len(inputs)

    def __getitem__(self, number: int) -> tuple[Tensor, Tensor]:
        rotated = inputs[number].rot90(random.randrange(4), (1, 2)) * np.random.uniform(0.9, 1.1)
        return rotated + 0.1 * torch.randn(1), targets[number]


model = nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Dropout(0.3), nn.Linear(64, 2))
model.to(device)
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.7, patience=1)


def measure(batch: list[Tensor]) -> dict[str, Tensor]:
    images, labels = (tensor.to(device) for tensor in batch)
    scores = model(images)
    return {"validation loss": F.cross_entropy(scores, labels), "accuracy": (scores.argmax(1) == labels).float().mean()}


run = muster.Run(model, optimizer, schedule, seed=5, shards=4)
run.evaluate(TensorDataset(inputs[:50], targets[:50]), measure, every=3, batch_size=8)
for step in run.steps(Augmented(), batch_size=16, epochs=5, workers=int(os.environ.get("WORKERS", 0))):
    for images, labels in ([tensor.to(device) for tensor in batch] for batch in step):
        noise = 0.1 * random.random() * torch.randn_like(images)
        loss = F.cross_entropy(model(images + noise), labels)
        loss.backward()
        run.log(loss=loss)
        if run.step == 12:
            print("halfway", os.getpid(), flush=True)
        fail_if_planned("program", run.step)
    optimizer.step()
    schedule.step(run.means["loss"] + run.evaluation.get("validation loss", 0))

state = [*model.parameters(), *model.buffers()]
# A program cannot read the state of a sharded optimizer.
if "--weights-only" not in sys.argv:
    state += [value for parameter in model.parameters() for _, value in sorted(optimizer.state[parameter].items())]
digest = hashlib.sha256(b"".join(torch.as_tensor(value).detach().cpu().numpy().tobytes() for value in state))
digest.update(repr((run.means, run.evaluation)).encode())
# The check and test_run.py match the "bits" prefix.
print("bits", digest.hexdigest(), optimizer.param_groups[0]["lr"], run.means, run.evaluation, flush=True)
