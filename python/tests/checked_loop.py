"""A correct training loop with dropout, for ``muster check``. Each argument plants a fault or adds a feature."""

import sys
import time
import weakref

import muster
import numpy
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, default_collate

has = set(sys.argv[1:]).__contains__
torch.manual_seed(0)


class Samples:
    def __init__(self):
        self.inputs = torch.randn(64, 6)
        self.scale = 1.0

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        if has("duplicates"):
            return self.inputs[0], 0
        noise = numpy.random.default_rng().random() if has("unseeded-generator") else numpy.random.random()
        return self.scale * self.inputs[index] + 0.1 * noise, index % 3


class MaskingCollator:
    def __init__(self):
        self.generator = torch.Generator().manual_seed(2)

    def __call__(self, samples):
        inputs, labels = default_collate(samples)
        return inputs * (torch.rand(inputs.shape, generator=self.generator) < 0.8), labels


def measure(batch):
    logits = model(batch[0])
    return {"loss": F.cross_entropy(logits + average if has("unsaved-average") else logits, batch[1])}


def compute_loss(inputs, labels):
    if has("own-generator"):
        inputs = inputs + torch.randn(inputs.shape, generator=generator)
    logits = model(inputs + 0.01 * torch.randn_like(inputs))
    if has("in-batch-negatives"):
        return F.cross_entropy(logits @ model(inputs).T, torch.arange(len(inputs)))
    if has("sampled-labels"):
        labels = torch.randint_like(labels, 3)
    weight = torch.tensor([1.0, 2.0, 5.0]) if has("class-weights") else None
    return F.cross_entropy(logits, labels, weight, reduction="sum" if has("summed-loss") else "mean")


data = Samples()
norm = nn.BatchNorm1d(8) if has("batch-norm") else nn.Identity()
model = nn.Sequential(nn.Linear(6, 8), norm, nn.Tanh(), nn.Dropout(0.3), nn.Linear(8, 3))
if has("unseeded-weights"):
    nn.init.constant_(model[0].bias, numpy.random.default_rng().random())
optimizer = torch.optim.Adam(model.parameters(), 0.01)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.8)
generator = torch.Generator().manual_seed(1)
average = torch.zeros(3)
# Otherwise a restart would restore these two.
muster_local = [] if has("saved-variables") else ["count", "average"]
count = 0
t0 = time.time()
# Inspecting this variable raises an error.
dead_proxy = weakref.proxy(Samples())

run = muster.Run(model, optimizer, *([] if has("unsaved-scheduler") else [schedule]), shards=4)
run.evaluate(data, measure, every=6, batch_size=16)
loader = DataLoader(data, 16, shuffle=True, collate_fn=MaskingCollator() if has("masking") else None)
for step in run.steps(loader, epochs=4):
    for inputs, labels in step:
        with torch.autocast("cpu", enabled=has("bfloat16")):
            loss = compute_loss(inputs, labels)
        (loss / (1 + count) if has("unsaved-counter") else loss).backward()
        run.log(loss=loss, seconds=time.time() - t0 if has("timing") else 0)
        if has("inner-clipping"):
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    if has("last-loss"):
        optimizer.param_groups[0]["lr"] = 0.01 * loss.item()
    optimizer.step()
    schedule.step()
    count = count + 1
    t0 = time.time()
    if has("unsaved-average"):
        average.lerp_(model[-1].bias.detach(), 0.1)
    if has("first-rank-update") and run.is_first:
        model[0].weight.data.mul_(0.99)
    if has("dataset-setting") and step.ends_epoch:
        data.scale *= 0.9
    if has("unsaved-mode") and step.ends_epoch:
        model.eval()
    if has("unsaved-patience") and count == 10:
        run.stop()
