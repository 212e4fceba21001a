"""Compare the speed of fine-tuning distilgpt2 with that of DDP, or break the trainer's step down into its parts.

PYTHONPATH=python python benches/finetuning_speed.py MUSTER {speed,profile} [--api ...] [--method ...] [--steps N]

The jobs alternate as described in `turns.py`. The trainer runs with its default of four shards, and with one per rank.
"""

import argparse
import itertools
import json
import os
import statistics
from pathlib import Path

import turns
from finetuning import BATCH_SIZES, SCRIPT
from report.tables import MIN_PAIRS, format_header, format_row
from step_profile import PARTS

SHARDS = {"loop": (2,), "trainer": (2, 4)}


def commands(api: str, method: str, options: argparse.Namespace) -> list[list[str]]:
    """Return the command of DDP, and then Muster's for each number of shards."""
    arguments = [api, method, "--folder=out", f"--report={options.measure}", f"--batch-size={BATCH_SIZES[api]}"]
    arguments += [f"--steps={2 * (turns.WARM_UP_STEPS + options.steps)}"]
    launchers = (turns.muster_run(options.muster, num_shards) for num_shards in SHARDS[api])
    own = [[*launcher, str(SCRIPT), "muster", *arguments] for launcher in launchers]
    return [[*turns.TORCHRUN, str(SCRIPT), "ddp", *arguments], *own]


def print_speed(options: argparse.Namespace) -> None:
    print(format_header("API", "method", "shards", *turns.COLUMNS))
    for api, method in itertools.product(options.api, options.method):
        with turns.run_in_turns(commands(api, method, options), options.steps) as (stock, *jobs):
            for num_shards, job in zip(SHARDS[api], jobs, strict=True):
                print(format_row(api, method, num_shards, *turns.comparison(job, stock)), flush=True)


def read_profile(job: turns.Job) -> dict[str, float]:
    """Return the seconds of each part, as the mean over the ranks and the timed steps."""
    files = Path(job.folder).glob("profile-*")
    steps = [json.loads(line) for file in files for line in file.read_text().splitlines()[turns.WARM_UP_STEPS :]]
    parts = {name: statistics.fmean(step[name] for step in steps) for name in PARTS}
    total = statistics.fmean(job.times())
    return parts | {"waiting for the other rank or a CPU": total - sum(parts.values()), "total": total}


def print_profile(options: argparse.Namespace) -> None:
    systems = ["DDP", *(f"{num_shards} shards" for num_shards in SHARDS["trainer"])]
    columns = {}
    for method in options.method:
        with turns.run_in_turns(commands("trainer", method, options), options.steps) as jobs:
            profiles = [read_profile(job) for job in jobs]
        for system, profile in zip(systems, profiles, strict=True):
            columns[f"{method}, {system}"] = {name: seconds / profiles[0]["total"] for name, seconds in profile.items()}
    print(format_header("% of DDP's step", *columns))
    for name in profiles[0]:
        print(format_row(name, *(f"{100 * column[name]:.1f}" for column in columns.values())))


def main() -> None:
    measures = {"speed": print_speed, "profile": print_profile}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("muster", type=os.path.abspath)
    parser.add_argument("measure", choices=list(measures))
    parser.add_argument("--api", nargs="+", choices=list(SHARDS), default=list(SHARDS), help="only for the speed")
    parser.add_argument("--method", nargs="+", choices=["full", "lora"], default=["full", "lora"])
    parser.add_argument("--steps", type=int, default=15, help="the number of timed steps")
    options = parser.parse_args()
    if options.steps < MIN_PAIRS:
        parser.error(f"--steps must be at least {MIN_PAIRS}")
    measures[options.measure](options)


if __name__ == "__main__":
    main()
