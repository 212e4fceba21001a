"""Train a convolutional network to classify 1,797 handwritten digits of 8x8 pixels.

python digits.py                  in a single process
muster run --nproc 2 digits.py    on two ranks, like DDP with two processes

To save the weights, pass a file name: python digits.py digits.safetensors
"""

import gzip
import sys
from pathlib import Path

import muster
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset, random_split

torch.manual_seed(0)
with gzip.open(Path(__file__).parent / "../digits/digits.csv.gz", "rt") as table:
    rows = torch.tensor([[float(value) for value in line.split(",")] for line in table])
digits = TensorDataset(rows[:, :-1].reshape(-1, 1, 8, 8) / 16, rows[:, -1].long())
train, test = random_split(digits, [1437, len(digits) - 1437])

model = nn.Sequential(
    nn.Conv2d(1, 32, 3), nn.GroupNorm(4, 32), nn.ReLU(), nn.Flatten(), nn.Dropout(0.2), nn.Linear(32 * 36, 10)
)
optimizer = torch.optim.AdamW(model.parameters(), 2e-3)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 225)


def measure(batch: list[torch.Tensor]) -> dict[str, torch.Tensor]:
    images, labels = batch
    return {"accuracy": (model(images).argmax(1) == labels).float().mean()}


run = muster.Run(model, optimizer, schedule)  # state that survives a process crash
run.evaluate(test, measure, every=50)  # distributed across all ranks
for step in run.steps(train, batch_size=64, epochs=10):  # 64 samples across all ranks
    for images, labels in step:  # this rank's micro-batches
        loss = F.cross_entropy(model(images), labels)
        loss.backward()
        run.log(loss=loss)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)  # gradients are averaged over all 64 samples
    optimizer.step()
    schedule.step()

if len(sys.argv) > 1:
    run.export(sys.argv[1])
if run.is_first:
    print(f"validation accuracy: {run.evaluation['accuracy']:.2%}")
