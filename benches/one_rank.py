"""Compare a muster.Run loop on one rank, with default settings, with the same loop under plain Python.

PYTHONPATH=python python benches/one_rank.py MUSTER [TURNS]

The jobs alternate as described in `turns.py`, after every ten updates. The CNN has BatchNorm, and both models read a
`DataLoader` over a dataset with a `__getitem__` of its own.
"""

import os
import sys

import torch
import turns
from report.tables import format_header, format_row
from small_models import MAX_STEPS, UPDATES_PER_TURN, build_dataset, build_model, compute_loss
from step_reports import report_steps
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

BATCH = {"cnn": 64, "gpt": 8}
BATCHES_PER_EPOCH = 100


class Samples(Dataset[tuple[Tensor, Tensor]]):
    def __init__(self, name: str) -> None:
        self.inputs, self.labels = build_dataset(name).tensors
        self.length = BATCH[name] * BATCHES_PER_EPOCH

    def __len__(self) -> int:
        return self.length

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        row = index % len(self.inputs)
        return self.inputs[row], self.labels[row]


def build_cnn() -> nn.Module:
    first = [nn.Conv2d(1, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU(), nn.MaxPool2d(2)]
    second = [nn.Conv2d(16, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(32 * 49, 10))


def train(system: str, name: str) -> None:
    torch.manual_seed(0)
    model = build_cnn() if name == "cnn" else build_model(name)
    loader = DataLoader(Samples(name), BATCH[name], shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    report_steps(model, updates_per_step=UPDATES_PER_TURN)
    if system == "plain":
        for _ in range(MAX_STEPS // BATCHES_PER_EPOCH):
            for samples, labels in loader:
                optimizer.zero_grad()
                compute_loss(model, samples, labels).backward()
                optimizer.step()
        return

    import muster

    run = muster.Run(model, optimizer)
    for step in run.steps(loader, count=MAX_STEPS):
        for samples, labels in step:
            compute_loss(model, samples, labels).backward()
        optimizer.step()


def main() -> None:
    binary = os.path.abspath(sys.argv[1])
    num_turns = int(sys.argv[2]) if len(sys.argv) > 2 else 100
    # A suspended rank sends no heartbeats.
    muster_run = [binary, "run", "--detect-ms=20000", "--", sys.executable]
    print(format_header("model", "Muster, ms", "plain loop, ms", "speedup"))
    for name in BATCH:
        commands = [[sys.executable, __file__, "plain", name], [*muster_run, __file__, "muster", name]]
        with turns.run_in_turns(commands, num_turns, num_ranks=1) as (plain, muster):
            print(format_row(name, *turns.comparison(muster, plain, UPDATES_PER_TURN)), flush=True)


if __name__ == "__main__":
    if sys.argv[1] in ("plain", "muster"):
        train(sys.argv[1], sys.argv[2])
    else:
        main()
