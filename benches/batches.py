"""Compares an input-bound loop with large image batches under ``muster.Run`` and with a stock ``DataLoader``.

    python benches/batches.py [--batch-size 64] [--workers 1] [--steps 40] [--rounds 5]

Both loops run in this process in turn, with a rank's allocator settings, and read every byte of each batch once.
"""

import argparse
import os
import statistics
import sys
import time
from collections.abc import Iterator

import muster
import torch
from report.allocator import allocator_variables
from report.tables import Spread, format_header, format_row
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

WARMUP_STEPS = 5


class Images(Dataset[Tensor]):
    """Decoded images, which only need to be converted to floats."""

    def __init__(self, length: int) -> None:
        self._length, self._pixels = length, torch.randint(256, (3, 224, 224), dtype=torch.uint8)

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: int) -> Tensor:
        return self._pixels / 255


def step_times(loader: DataLoader[Tensor], uses_muster: bool) -> Iterator[float]:
    """Train for one epoch, and yield the time at which each step ends."""
    model = nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    steps = muster.Run(model, optimizer, shards=1).steps(loader, epochs=1) if uses_muster else zip(loader)
    for step in steps:
        for images in step:
            model(images.mean((2, 3))).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        yield time.perf_counter()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in {"batch-size": 64, "workers": 1, "steps": 40, "rounds": 5}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    args = parser.parse_args()
    if "GLIBC_TUNABLES" not in os.environ:
        os.execve(sys.executable, sys.orig_argv, {**os.environ, **allocator_variables()})
    torch.set_num_threads(1)
    dataset = Images(args.batch_size * (WARMUP_STEPS + args.steps))
    loader = DataLoader(dataset, args.batch_size, num_workers=args.workers)

    def step_ms(uses_muster: bool) -> float:
        times = list(step_times(loader, uses_muster))
        return 1000 * (times[-1] - times[WARMUP_STEPS - 1]) / args.steps

    rounds = [(step_ms(uses_muster=False), step_ms(uses_muster=True)) for _ in range(args.rounds)]
    stock_ms, muster_ms = map(statistics.median, zip(*rounds, strict=True))
    print(format_header("Muster, ms", "DataLoader, ms", "speedup"))
    print(format_row(f"{muster_ms:.1f}", f"{stock_ms:.1f}", Spread.of(stock / ours for stock, ours in rounds)))


if __name__ == "__main__":
    main()
