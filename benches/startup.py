"""Compare the time from the command to the first step of a minimal loop: plain PyTorch, and a new job on one rank.

PYTHONPATH=python python benches/startup.py MUSTER [--rounds N]

The two commands take turns, after one round that fills the caches. Both have Muster's allocator settings.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from report.allocator import allocator_variables
from report.tables import MIN_PAIRS, Spread, format_header, format_row

SETUP = """
import pathlib, time, torch
torch.manual_seed(1)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
"""
PLAIN = f"""{SETUP}
model(torch.ones(8, 4)).mean().backward()
optimizer.step()
pathlib.Path("time").write_text(str(time.monotonic()))
"""
WITH_MUSTER = f"""import muster{SETUP}
run = muster.Run(model, optimizer)
for step in run.steps(torch.ones(8, 4), batch_size=8, count=1):
    for inputs in step:
        model(inputs).mean().backward()
    optimizer.step()
    pathlib.Path("time").write_text(str(time.monotonic()))
"""


def measure(launcher: list[str], script: str) -> float:
    """Return the seconds up to the end of the first step."""
    with tempfile.TemporaryDirectory() as folder, tempfile.TemporaryDirectory() as state:
        Path(folder, "train.py").write_text(script)
        variables = os.environ | allocator_variables()
        variables |= {"PYTHONPATH": os.path.abspath(os.environ["PYTHONPATH"]), "MUSTER_STATE": state}
        command = [*launcher, sys.executable, "train.py"]
        start = time.monotonic()
        subprocess.run(command, cwd=folder, env=variables, stdout=sys.stderr, check=True)
        return float(Path(folder, "time").read_text()) - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("muster", type=os.path.abspath)
    parser.add_argument("--rounds", type=int, default=8)
    options = parser.parse_args()
    if options.rounds < MIN_PAIRS:
        parser.error(f"--rounds must be at least {MIN_PAIRS}")
    launcher = [options.muster, "run", "--nproc=1", "--"]
    rounds = [(measure(launcher, WITH_MUSTER), measure([], PLAIN)) for _ in range(1 + options.rounds)]
    muster, plain = zip(*rounds[1:], strict=True)
    means = (f"{statistics.fmean(times):.2f}" for times in (muster, plain))
    print(format_header("`muster run`, s", "`python`, s", "difference, s"))
    print(format_row(*means, Spread.of_difference(muster, plain)))


if __name__ == "__main__":
    main()
