"""Compare the CPU time from `muster run --nproc 2 train.py` to its first step, without and with --shards.

PYTHONPATH=python python benches/startup.py MUSTER [--rounds N]

The script sets a seed and four shards, so its job has to record both. The two commands take turns. The time is that of
the launcher and all of its descendants, including those that have exited.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

SCRIPT = """
import muster, torch
torch.manual_seed(1)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = muster.Run(model, optimizer, shards=4)
for step in run.steps(torch.ones(8, 4), batch_size=8, count=1):
    for inputs in step:
        model(inputs).mean().backward()
    optimizer.step()
    if run.is_first:
        input("first step")
"""


def cpu_ticks(pid: int) -> int:
    """Return the CPU time of a process and its descendants."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    lists = (path.read_text().split() for path in Path(f"/proc/{pid}/task").glob("*/children"))
    return sum(map(int, fields[11:15])) + sum(cpu_ticks(int(child)) for children in lists for child in children)


def measure(muster: str, *options: str) -> float:
    """Return the CPU seconds up to the first step of a new job."""
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder, "train.py")
        script.write_text(SCRIPT)
        command = [muster, "run", f"--state={folder}/state", "--nproc=2", *options, "--", sys.executable, str(script)]
        environment = os.environ | {"PYTHONPATH": os.path.abspath(os.environ["PYTHONPATH"])}
        pipe = subprocess.PIPE
        with subprocess.Popen(
            command, cwd=folder, env=environment, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT
        ) as launcher:
            assert launcher.stdout and any(b"first step" in line for line in launcher.stdout), "the job made no step"
            ticks = cpu_ticks(launcher.pid)
            launcher.communicate(b"\n")
    return ticks / os.sysconf("SC_CLK_TCK")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("muster", type=os.path.abspath)
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    ratios = []
    for _ in range(arguments.rounds):
        default_s = measure(arguments.muster)
        explicit_s = measure(arguments.muster, "--shards=4")
        ratios.append(default_s / explicit_s)
        print(f"{default_s:.2f} s without --shards, {explicit_s:.2f} s with it")
    print(f"ratio {statistics.median(ratios):.3f} ({min(ratios):.3f} to {max(ratios):.3f})")


if __name__ == "__main__":
    main()
