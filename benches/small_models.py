"""Compare a muster.Run loop with DistributedDataParallel on three models: two ranks, one shard and thread per rank.

PYTHONPATH=python python benches/small_models.py MUSTER [TURNS]

The jobs alternate as described in `turns.py`, but after every ten updates: suspending a job would distort a single one.
"""

import os
import sys
from collections.abc import Callable

import torch
import torch.nn.functional as F
import turns
from report.tables import format_header, format_row
from step_reports import report_steps
from torch import Tensor, nn
from torch.utils.data import TensorDataset

BATCH = {"mlp": 128, "cnn": 64, "gpt": 8}
UPDATES_PER_TURN = 10
# The jobs are killed long before.
MAX_STEPS = 1_000_000


def build_model(name: str) -> nn.Module:
    if name == "mlp":
        return nn.Sequential(
            nn.Flatten(), nn.Linear(784, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10)
        )
    if name == "cnn":
        first = [nn.Conv2d(1, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)]
        second = [nn.Conv2d(32, 64, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)]
        return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(64 * 49, 128), nn.ReLU(), nn.Linear(128, 10))
    layer = nn.TransformerEncoderLayer(128, 4, 512, dropout=0.0, batch_first=True, norm_first=True)
    return nn.Sequential(
        nn.Embedding(256, 128), nn.TransformerEncoder(layer, 2, enable_nested_tensor=False), nn.Linear(128, 256)
    )


def build_dataset(name: str) -> TensorDataset:
    number = BATCH[name] * 8
    if name == "gpt":
        return TensorDataset(torch.randint(256, (number, 64)), torch.randint(256, (number, 64)))
    return TensorDataset(torch.randn(number, 1, 28, 28), torch.randint(10, (number,)))


def compute_loss(model: Callable[[Tensor], Tensor], samples: Tensor, labels: Tensor) -> Tensor:
    scores = model(samples)
    return F.cross_entropy(scores.reshape(-1, scores.shape[-1]), labels.reshape(-1))


def with_muster(name: str) -> None:
    import muster

    torch.manual_seed(0)
    model = build_model(name)
    data = build_dataset(name)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    report_steps(model, updates_per_step=UPDATES_PER_TURN)
    run = muster.Run(model, optimizer)
    for step in run.steps(data, BATCH[name], count=MAX_STEPS):
        for samples, labels in step:
            compute_loss(model, samples, labels).backward()
        optimizer.step()


def with_ddp(name: str) -> None:
    import torch.distributed as dist
    from torch.nn.parallel import DistributedDataParallel

    torch.manual_seed(0)
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    size = dist.get_world_size()
    data = build_dataset(name)
    model = DistributedDataParallel(build_model(name))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    report_steps(model, updates_per_step=UPDATES_PER_TURN)
    part = BATCH[name] // size
    for _ in range(MAX_STEPS):
        order = torch.randperm(len(data))[: BATCH[name]][rank * part : (rank + 1) * part]
        samples, labels = (tensor[order] for tensor in data.tensors)
        optimizer.zero_grad()
        compute_loss(model, samples, labels).backward()
        optimizer.step()
    dist.destroy_process_group()


def commands(muster: str, name: str) -> list[list[str]]:
    """Return the command of DDP, and then Muster's."""
    return [[*turns.TORCHRUN, __file__, "ddp", name], [*turns.muster_run(muster), __file__, "muster", name]]


def main() -> None:
    binary = os.path.abspath(sys.argv[1])
    num_turns = int(sys.argv[2]) if len(sys.argv) > 2 else 30
    print(format_header("model", *turns.COLUMNS))
    for name in BATCH:
        with turns.run_in_turns(commands(binary, name), num_turns) as (stock, muster):
            print(format_row(name, *turns.comparison(muster, stock, UPDATES_PER_TURN)), flush=True)


if __name__ == "__main__":
    if sys.argv[1] in ("ddp", "muster"):
        {"ddp": with_ddp, "muster": with_muster}[sys.argv[1]](sys.argv[2])
    else:
        main()
