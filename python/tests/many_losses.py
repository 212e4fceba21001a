"""Trains a small model for each of many losses that are no plain mean over samples, and saves their weights.

Usage: many_losses.py muster|plain|ddp. With KILL_AT, one process is killed once in that step.
"""

import contextlib
import os
import signal
import sys

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

BATCH_SIZE = 32
NUM_EPOCHS = 3
NUM_CLASSES = 4


def in_batch_negatives(model, x, y):
    scores = F.normalize(model(x)) @ F.normalize(model(x.flip(1))).T
    return F.cross_entropy(5 * scores, torch.arange(len(x)))


def hardest_triplets(model, x, y):
    distances = (model(x)[:, None] - model(x)).square().sum(2)
    same = y[:, None] == y
    return ((distances * same).amax(1) - (distances + 1e6 * same).amin(1) + 0.3).relu().mean()


def class_weights(model, x, y):
    return F.cross_entropy(model(x), y, weight=torch.tensor([1.0, 12.0, 0.3, 4.0]))


def padding(model, x, y):
    labels = torch.where(torch.arange(4) <= y[:, None], y[:, None], -100)
    return F.cross_entropy(model(frames(x)).mT, labels)


def summed(model, x, y):
    return F.cross_entropy(model(x), y, reduction="sum") / 10


def classification(model, x, y):
    return F.cross_entropy(model(x), y)


def mixup(model, x, y):
    scores = model(0.6 * x + 0.4 * x.flip(0))
    return 0.6 * F.cross_entropy(scores, y) + 0.4 * F.cross_entropy(scores, y.flip(0))


def ctc(model, x, y):
    labels = torch.stack([y % 3 + 1, (y + 1) % 3 + 1], 1)
    lengths = y % 2 + 1
    scores = model(frames(x)).log_softmax(2).transpose(0, 1)
    return F.ctc_loss(scores, labels, torch.full_like(y, 4), lengths, reduction="sum") / lengths.sum()


def normalized_advantages(model, x, y):
    advantages = (x[:, 0] - x[:, 0].mean()) / (x[:, 0].std() + 1e-8)
    return (F.cross_entropy(model(x), y, reduction="none") * advantages).mean()


def root_mean_square(model, x, y):
    return F.mse_loss(model(x), x[:, :NUM_CLASSES]).sqrt()


def dice(model, x, y):
    predicted = model(x).softmax(1)
    target = F.one_hot(y, NUM_CLASSES)
    return 1 - ((2 * (predicted * target).sum(0) + 1) / ((predicted + target).sum(0) + 1)).mean()


def hard_examples(model, x, y):
    return F.cross_entropy(model(x), y, reduction="none").topk(len(x) // 4).values.mean()


def decorrelation(model, x, y):
    return (torch.cov(model(x).T) - torch.eye(NUM_CLASSES)).square().sum() / 4


def load_balancing(model, x, y):
    return NUM_CLASSES * model(x).softmax(1).mean(0).square().sum()


def frames(x):
    return torch.stack([x.roll(shift, 1) for shift in range(4)], 1)


LOSSES = {
    "in-batch negatives": in_batch_negatives,
    "triplets": hardest_triplets,
    "class weights": class_weights,
    "padding": padding,
    "sum": summed,
    "BatchNorm": classification,
    "mixup": mixup,
    "CTC": ctc,
    "normalized advantages": normalized_advantages,
    "RMSE": root_mean_square,
    "Dice": dice,
    "hard examples": hard_examples,
    "decorrelation": decorrelation,
    "load balancing": load_balancing,
}


class Models(nn.ModuleDict):
    """The models share nothing, so each gets the gradient of its own loss."""

    def __init__(self):
        super().__init__({name: nn.Linear(8, NUM_CLASSES) for name in LOSSES})
        self["BatchNorm"] = nn.Sequential(nn.Linear(8, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, NUM_CLASSES))

    def forward(self, x, y):
        return sum(loss(self[name], x, y) for name, loss in LOSSES.items())

    def flattened(self):
        return {name: nn.utils.parameters_to_vector(model.parameters()).detach() for name, model in self.items()}


def kill_once():
    with contextlib.suppress(FileExistsError), open("killed", "x"):
        os.kill(os.getpid(), signal.SIGKILL)


def train_with_muster(models, optimizer, loader):
    import muster

    run = muster.Run(models, optimizer)
    for step in run.steps(loader, epochs=NUM_EPOCHS):
        for batch in step:
            if str(run.step) == os.environ.get("KILL_AT"):
                kill_once()
            models(*batch).backward()
        optimizer.step()
    return run.is_first


def train_with_pytorch(models, optimizer, loader, rank, size):
    for _ in range(NUM_EPOCHS):
        for x, y in loader:
            optimizer.zero_grad()
            models(x.chunk(size)[rank], y.chunk(size)[rank]).backward()
            optimizer.step()
    return rank == 0


def main(system):
    torch.manual_seed(0)
    y = torch.randint(NUM_CLASSES, (4 * BATCH_SIZE,))
    loader = DataLoader(TensorDataset(torch.randn(len(y), 8) + F.one_hot(y, 8), y), BATCH_SIZE)
    models = Models()
    initial = models.flattened()
    optimizer = torch.optim.SGD(models.parameters(), lr=0.05, momentum=0.5)
    if system == "muster":
        is_first = train_with_muster(models, optimizer, loader)
    elif system == "plain":
        is_first = train_with_pytorch(models, optimizer, loader, rank=0, size=1)
    else:
        rank = int(os.environ["RANK"])
        size = int(os.environ["WORLD_SIZE"])
        torch.distributed.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=size)
        is_first = train_with_pytorch(nn.parallel.DistributedDataParallel(models), optimizer, loader, rank, size)
        torch.distributed.barrier()
    if is_first:
        torch.save({name: weights - initial[name] for name, weights in models.flattened().items()}, "changes.pt")


if __name__ == "__main__":
    main(sys.argv[1])
