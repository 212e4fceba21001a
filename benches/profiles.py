"""Compare two builds of Muster, such as the quick and dist profiles, in alternating runs.

python benches/profiles.py MUSTER_BENCH FIRST_MUSTER SECOND_MUSTER [ROUNDS]
"""

import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from start import seconds


def coordinator_cpu_ms(bench: str, muster: str) -> float:
    """Return the coordinators' CPU time per submitted job, with 64 clients."""
    with tempfile.TemporaryDirectory() as folder:
        # The benchmark runs the binary in its own directory.
        Path(folder, "muster").symlink_to(Path(muster).resolve())
        command = [shutil.copy(bench, folder), "control", "submit", "1"]
        table = subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL)
    return int(re.findall(r"(\d+) us \|", table)[0]) / 1000


def measure(bench: str, muster: str) -> dict[str, float]:
    return {
        "training digits on two ranks, s": seconds(muster, "digits/job.toml", 2)[1],
        "coordinators' CPU time per job, ms": coordinator_cpu_ms(bench, muster),
    }


def main(bench: str, first: str, second: str, num_rounds: str = "5") -> None:
    rounds = [[measure(bench, muster) for muster in (first, second)] for _ in range(int(num_rounds))]
    print("| | first | second | ratio (range) |\n|---|---|---|---|")
    for name in rounds[0][0]:
        pairs = [(one[name], other[name]) for one, other in rounds]
        ratios = [one / other for one, other in pairs]
        cells = " | ".join(f"{median(column):.2f}" for column in zip(*pairs, strict=True))
        print(f"| {name} | {cells} | {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |")


if __name__ == "__main__":
    main(*sys.argv[1:])
