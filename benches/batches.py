"""Compares an input-bound loop with large image batches under ``muster.Run`` and with a stock ``DataLoader``.

    python benches/batches.py [--batch-size 64] [--workers 1] [--steps 40] [--rounds 5]

Both loops run in one process in turn, and read every byte of each batch once. There is one such process with a rank's
allocator settings, and one with glibc's defaults. The last column counts the bytes per batch that Muster's training
thread receives from sockets, plus the whole batch if it is a copy and not the memory that the reader has filled.
"""

import argparse
import os
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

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
        self._length = length
        self._pixels = torch.randint(256, (3, 224, 224), dtype=torch.uint8)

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


def is_in_memory_file(tensor: Tensor) -> bool:
    ranges = (
        line.split()[0].split("-") for line in Path("/proc/self/maps").read_text().splitlines() if "memfd:" in line
    )
    return any(int(start, 16) <= tensor.data_ptr() < int(end, 16) for start, end in ranges)


def bytes_on_training_thread(loader: DataLoader[Tensor]) -> float:
    """Return the bytes per batch that the training thread reads before the loop gets the batch."""
    counts = []
    receive = socket.socket.recv

    def receive_and_count(*args: Any) -> bytes:
        data = receive(*args)
        if threading.current_thread() is threading.main_thread():
            counts.append(len(data))
        return data

    with mock.patch.object(socket.socket, "recv", receive_and_count):
        for step in muster.Run(nn.Linear(3, 1), shards=1).steps(loader, count=WARMUP_STEPS):
            counts += [images.nbytes for images in step if not is_in_memory_file(images)]
    return sum(counts) / WARMUP_STEPS


def measure(args: argparse.Namespace) -> None:
    """Print the row for the allocator settings of this process."""
    torch.set_num_threads(1)
    dataset = Images(args.batch_size * (WARMUP_STEPS + args.steps))
    loader = DataLoader(dataset, args.batch_size, num_workers=args.workers)

    def step_ms(uses_muster: bool) -> float:
        times = list(step_times(loader, uses_muster))
        return 1000 * (times[-1] - times[WARMUP_STEPS - 1]) / args.steps

    rounds = [(step_ms(uses_muster=False), step_ms(uses_muster=True)) for _ in range(args.rounds)]
    stock_ms, muster_ms = map(statistics.median, zip(*rounds, strict=True))
    speedup = Spread.of(stock / ours for stock, ours in rounds)
    print(
        format_row(args.row, f"{muster_ms:.1f}", f"{stock_ms:.1f}", speedup, f"{bytes_on_training_thread(loader):.0f}")
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in {"batch-size": 64, "workers": 1, "steps": 40, "rounds": 5}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--row", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.row:
        measure(args)
        return
    columns = "allocator settings", "Muster, ms", "DataLoader, ms", "speedup", "bytes read on the training thread"
    print(format_header(*columns), flush=True)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("GLIBC_", "MALLOC_"))}
    for row, variables in [("a rank's", inherited | allocator_variables()), ("glibc's", inherited)]:
        subprocess.run([sys.executable, *sys.argv, f"--row={row}"], env=variables, check=True)


if __name__ == "__main__":
    main()
