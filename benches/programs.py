"""Compare a muster.Run loop with DistributedDataParallel on three models: two ranks, one shard and thread per rank.

PYTHONPATH=python python benches/programs.py MUSTER [ROUNDS]

Each round runs both systems in turn for every model. Prints median step times in milliseconds, and Muster's throughput
relative to DDP as the median and the range of the per-round ratios. Both systems get Muster's allocator settings.
"""

import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable

import torch
import torch.nn.functional as F
from report.allocator import allocator_variables
from report.tables import Spread, format_header, format_row
from torch import Tensor, nn
from torch.utils.data import TensorDataset

BATCH = {"mlp": 128, "cnn": 64, "gpt": 8}
STEPS = 60
WARM_UP_STEPS = 15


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


def report_step_time(times: list[float]) -> None:
    steps = [after - before for before, after in zip(times[WARM_UP_STEPS:], times[WARM_UP_STEPS + 1 :], strict=False)]
    print("median_ms", statistics.median(steps) * 1e3, flush=True)


def with_muster(name: str) -> None:
    import muster

    torch.manual_seed(0)
    model = build_model(name)
    data = build_dataset(name)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    run = muster.Run(model, optimizer)
    times = []
    for step in run.steps(data, BATCH[name], STEPS / 8):
        for samples, labels in step:
            compute_loss(model, samples, labels).backward()
        optimizer.step()
        times.append(time.perf_counter())
    report_step_time(times)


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
    times = []
    part = BATCH[name] // size
    for _ in range(STEPS):
        order = torch.randperm(len(data))[: BATCH[name]][rank * part : (rank + 1) * part]
        samples, labels = (tensor[order] for tensor in data.tensors)
        optimizer.zero_grad()
        compute_loss(model, samples, labels).backward()
        optimizer.step()
        times.append(time.perf_counter())
    report_step_time(times)
    dist.destroy_process_group()


def measure(muster: str, name: str, variant: str) -> float:
    shards = ["--shards", "2", "--fresh"] if variant == "muster" else []
    command = [muster, "run", "--nproc", "2", *shards, "--", sys.executable, __file__, variant, name]
    output = subprocess.check_output(command, env=os.environ | allocator_variables(), text=True)
    return max(float(line.split()[-1]) for line in output.splitlines() if "median_ms " in line)


def main() -> None:
    muster = sys.argv[1]
    rounds = int(sys.argv[2]) if len(sys.argv) > 2 else 3
    print(format_header("model", "Muster, ms", "DDP, ms", "speedup"))
    for name in BATCH:
        both = [(measure(muster, name, "ddp"), measure(muster, name, "muster")) for _ in range(rounds)]
        ddp, ours = (statistics.median(times) for times in zip(*both, strict=True))
        speedup = Spread.of(ddp / ours for ddp, ours in both)
        print(format_row(name, f"{ours:.1f}", f"{ddp:.1f}", speedup), flush=True)


if __name__ == "__main__":
    if sys.argv[1] in ("ddp", "muster"):
        {"ddp": with_ddp, "muster": with_muster}[sys.argv[1]](sys.argv[2])
    else:
        main()
