"""Measure how long a muster.Run program stalls when the program on the other rank is killed.

PYTHONPATH=python python benches/survivors.py MUSTER [ROUNDS]

Prints the surviving rank's longest step around the kill, as the median and the range of the rounds.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch
from report.tables import Spread, format_header, format_row
from torch import nn
from torch.utils.data import TensorDataset

KILL_AT = 300
STEPS = 2000


def program(killed: Path) -> None:
    import muster

    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer)
    longest = 0.0
    last = time.perf_counter()
    for step in run.steps(TensorDataset(torch.randn(640, 64)), 32, STEPS / 20):
        for (samples,) in step:
            nn.functional.cross_entropy(model(samples), (samples[:, 0] > 0).long()).backward()
        optimizer.step()
        now = time.perf_counter()
        if run.step > KILL_AT - 100:
            longest = max(longest, now - last)
        last = now
        if run.step == KILL_AT and not run.is_first and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
    if run.is_first:
        print(f"longest {longest:.3f}", flush=True)


def main() -> None:
    muster = sys.argv[1]
    rounds = int(sys.argv[2]) if len(sys.argv) > 2 else 5
    command = [muster, "run", "--nproc", "2", "--shards", "2", "--fresh", "--", sys.executable, __file__, "program"]
    pauses = []
    for _ in range(rounds):
        with tempfile.TemporaryDirectory() as folder:
            run = subprocess.run([*command, f"{folder}/killed"], capture_output=True, text=True, check=True)
            if not Path(folder, "killed").exists():
                sys.exit(f"no program was killed:\n{run.stdout}")
        pauses.append(max(map(float, re.findall(r"longest ([\d.]+)", run.stdout))))
    print(format_header("kills", "longest step of the survivor, s"))
    print(format_row(rounds, Spread.of(pauses)))


if __name__ == "__main__":
    program(Path(sys.argv[2])) if sys.argv[1] == "program" else main()
