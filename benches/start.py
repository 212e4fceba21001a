"""Measure the time from starting `muster train` to its first step and to its exit, for digits on one and two cores.

python benches/start.py MUSTER [ROUNDS]
"""

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

ROOT = Path(__file__).resolve().parents[1]


def seconds(muster: str, job: str, ranks: int) -> tuple[float, float]:
    with tempfile.TemporaryDirectory() as state:
        options = ["--json", "--state", state, "--nproc", str(ranks), "--threads", "1"]
        command = [muster, "train", str(ROOT / "examples" / job), *options]
        started_at = time.monotonic()
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as run:
            steps = [time.monotonic() for line in run.stdout or () if json.loads(line)["event"] == "step"]
        if run.returncode:
            raise SystemExit(f"{' '.join(command)} failed")
        return steps[0] - started_at, time.monotonic() - started_at


def main(muster: str, num_rounds: str = "9") -> None:
    variants = [(job, ranks) for job in ("digits/job.toml", "digits/mlp.toml") for ranks in (1, 2)]
    rounds = [[seconds(muster, *variant) for variant in variants] for _ in range(int(num_rounds))]
    print("| job | ranks | time to first step | total time |\n|---|---|---|---|")
    for (job, ranks), times in zip(variants, zip(*rounds, strict=True), strict=True):
        first, total = map(median, zip(*times, strict=True))
        print(f"| `{job}` | {ranks} | {first:.2f} s | {total:.1f} s |")


if __name__ == "__main__":
    main(*sys.argv[1:])
