"""Trains small recommenders and graph models, each with its own optimizer, and saves how their tensors have changed.

Usage: sparse_models.py muster|plain|ddp. One process is killed once in the inner loop of step KILL_AT, or in the
update of step KILL_UPDATE_AT. Step STRAY_WRITE_AT changes a row without a gradient. DEVICE is that of the models.
"""

import os
import sys

import torch
import torch.nn.functional as F
from many_losses import kill_once
from torch import nn, optim
from torch.utils.data import DataLoader, TensorDataset

BATCH_SIZE = 32
NUM_EPOCHS = 3
# Large enough for a rank to copy only rows.
NUM_ROWS = 40_000
WIDTH = 8
DEVICE = os.environ.get("DEVICE", "cpu")


class RowWiseAdagrad(optim.Optimizer):
    """Keeps one sum per row, and needs sparse gradients to find the rows."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            gradient = weight.grad.coalesce()
            rows = gradient.indices()[0]
            if not self.state[weight]:
                self.state[weight]["total"] = weight.new_full([len(weight)], 1e-4)
            total = self.state[weight]["total"].index_add_(0, rows, gradient.values().square().mean(1))
            weight.index_add_(0, rows, gradient.values() / total[rows, None].sqrt(), alpha=-0.1)


class Table(nn.Embedding):
    # DDP cannot reduce the gradients of some of these models. Each rank then takes the whole batch.
    suits_ddp = True

    def __init__(self):
        super().__init__(NUM_ROWS, WIDTH, sparse=True)

    def forward(self, items):
        return super().forward(items).sum(1)


class Regularized(Table):
    """Its gradient is dense, in spite of ``sparse=True``."""

    suits_ddp = False

    def forward(self, items):
        return super().forward(items) + self.weight.square().mean()


class Functional(nn.Module):
    """Nothing announces its sparse gradient."""

    suits_ddp = False

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(NUM_ROWS, WIDTH))

    def forward(self, items):
        return F.embedding(items, self.weight, sparse=True).sum(1)


class Graph(nn.Linear):
    suits_ddp = False

    def __init__(self):
        super().__init__(WIDTH, WIDTH)
        self.register_buffer("features", torch.randn(NUM_ROWS, WIDTH))
        self.register_buffer("adjacency", (torch.rand(16, 16) < 0.3).float().to_sparse())
        self.register_buffer("last_seen", torch.zeros(NUM_ROWS, dtype=torch.int32))

    def forward(self, items):
        self.last_seen[items[:, 0]] = 1_800_000_001 + items[:, 0].int()
        neighbors = torch.sparse.mm(self.adjacency, self.features[:16])
        return super().forward(self.features[items[:, 0]] + neighbors[items[:, 1] % 16])


def create_models():
    def sgd(parameters):
        return optim.SGD(parameters, lr=0.5)

    return {
        "SGD": (Table(), sgd),
        "momentum": (Table(), lambda parameters: optim.SGD(parameters, lr=0.5, momentum=0.5)),
        "Adagrad": (Table(), lambda parameters: optim.Adagrad(parameters, lr=0.1, initial_accumulator_value=1e-4)),
        "SparseAdam": (
            nn.EmbeddingBag(NUM_ROWS, WIDTH, sparse=True),
            lambda each: optim.SparseAdam(each, 0.1, eps=1e-3),
        ),
        "row-wise": (Table(), RowWiseAdagrad),
        "normalized": (Table(), sgd),
        "regularized": (Regularized(), sgd),
        "functional": (Functional(), sgd),
        "functional SparseAdam": (Functional(), lambda each: optim.SparseAdam(each, 0.1, eps=1e-3)),
        "graph": (Graph(), sgd),
    }


def backward(model, items, targets):
    F.mse_loss(model(items.to(DEVICE)), targets.to(DEVICE)).backward()


def update(models, optimizers, is_killed=False):
    for optimizer in optimizers:
        optimizer.step()
    models["normalized"].weight.data.mul_(0.9)
    if is_killed:
        kill_once()
    for optimizer in optimizers:
        optimizer.zero_grad()


def train_with_muster(models, optimizers, loader):
    import muster

    run = muster.Run(models, *optimizers)
    for step in run.steps(loader, epochs=NUM_EPOCHS):
        for batch in step:
            if str(run.step) == os.environ.get("KILL_AT"):
                kill_once()
            for model in models.values():
                backward(model, *batch)
        if str(run.step) == os.environ.get("STRAY_WRITE_AT"):
            models["SGD"].weight.data[-2] += 1
        update(models, optimizers, is_killed=str(run.step) == os.environ.get("KILL_UPDATE_AT"))
    return run.is_first


def train_with_pytorch(models, optimizers, loader, rank, size):
    wrapped = {
        name: nn.parallel.DistributedDataParallel(model)
        for name, model in models.items()
        if size > 1 and getattr(model, "suits_ddp", True)
    }
    for _ in range(NUM_EPOCHS):
        for batch in loader:
            for name, model in models.items():
                if name in wrapped:
                    backward(wrapped[name], *(part.chunk(size)[rank] for part in batch))
                else:
                    backward(model, *batch)
            update(models, optimizers)
    return rank == 0


def values_of(models):
    values = {name: model.weight.detach().cpu().clone() for name, model in models.items()}
    return {**values, "memory": models["graph"].last_seen.cpu().double()}


def main(system):
    torch.manual_seed(0)
    # Popular items repeat within a shard and between shards.
    items = (NUM_ROWS * torch.rand(4 * BATCH_SIZE, 3) ** 8).long()
    loader = DataLoader(TensorDataset(items, torch.randn(len(items), WIDTH)), BATCH_SIZE)
    created = create_models()
    models = nn.ModuleDict({name: model for name, (model, _) in created.items()}).to(DEVICE)
    optimizers = [create(list(model.parameters())) for model, create in created.values()]
    initial = values_of(models)
    if system == "muster":
        is_first = train_with_muster(models, optimizers, loader)
    elif system == "plain":
        is_first = train_with_pytorch(models, optimizers, loader, rank=0, size=1)
    else:
        rank = int(os.environ["RANK"])
        size = int(os.environ["WORLD_SIZE"])
        torch.distributed.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=rank, world_size=size)
        is_first = train_with_pytorch(models, optimizers, loader, rank, size)
        torch.distributed.barrier()
    if is_first:
        torch.save({name: values - initial[name] for name, values in values_of(models).items()}, "changes.pt")


if __name__ == "__main__":
    main(sys.argv[1])
