"""From the command `muster train` to its first step, and to its end, for the digits on one core and on two.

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
        options = ["--json", "--state", state, "--workers", str(ranks), "--threads", "1"]
        command = [muster, "train", str(ROOT / "examples" / job), *options]
        begun = time.monotonic()
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as run:
            steps = [time.monotonic() for line in run.stdout or () if json.loads(line)["event"] == "step"]
        if run.returncode:
            raise SystemExit(f"{' '.join(command)} has failed")
        return steps[0] - begun, time.monotonic() - begun


def main(muster: str, num_rounds: str = "9") -> None:
    ways = [(job, ranks) for job in ("digits/job.toml", "digits/mlp.toml") for ranks in (1, 2)]
    rounds = [[seconds(muster, *way) for way in ways] for _ in range(int(num_rounds))]
    print("| job | ranks | to the first step | to the end |\n|---|---|---|---|")
    for (job, ranks), times in zip(ways, zip(*rounds, strict=True), strict=True):
        first, whole = map(median, zip(*times, strict=True))
        print(f"| `{job}` | {ranks} | {first:.2f} s | {whole:.1f} s |")


if __name__ == "__main__":
    main(*sys.argv[1:])
