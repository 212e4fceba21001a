"""Break the steps of the comparisons with DDP down into their parts.

PYTHONPATH=python python benches/breakdown.py MUSTER WORKLOAD...

The jobs alternate as described in `turns.py`, and `step_profile.py` times the parts.
"""

import argparse
import json
import os
import statistics
from collections.abc import Callable
from dataclasses import dataclass

import finetuning_speed
import frameworks
import small_models
import turns
from report.tables import format_header, format_row
from step_profile import PARTS, PROFILE_VARIABLE


@dataclass(frozen=True)
class Workload:
    """Jobs that are compared with the first, which is the stock one."""

    # Takes the path of Muster's binary, and the number of timed steps.
    commands: Callable[[str, int], list[list[str]]]
    num_steps: int
    columns: tuple[str, ...] = ("DDP", "Muster")


def finetuning(api: str, method: str) -> Callable[[str, int], list[list[str]]]:
    return lambda muster, num_steps: finetuning_speed.commands(muster, api, method, num_steps)


TRAINER_COLUMNS = ("DDP", *(f"{num_shards} shards" for num_shards in finetuning_speed.SHARDS["trainer"]))
WORKLOADS = {
    "full": Workload(finetuning("trainer", "full"), num_steps=10, columns=TRAINER_COLUMNS),
    "lora": Workload(finetuning("trainer", "lora"), num_steps=10, columns=TRAINER_COLUMNS),
    "lora-loop": Workload(finetuning("loop", "lora"), num_steps=finetuning_speed.NUM_STEPS["loop"]),
    "mlp": Workload(lambda muster, _: small_models.commands(muster, "mlp"), num_steps=100),
    "sentence-transformers": Workload(
        lambda muster, num_steps: frameworks.commands(muster, "sentence-transformers", num_steps), num_steps=15
    ),
}


def read_profile(job: turns.Job) -> dict[str, float]:
    """Return the seconds of each part, as the mean over the ranks and the timed steps."""
    files = job.folder.glob("profile-*")
    steps = [json.loads(line) for file in files for line in file.read_text().splitlines()[turns.WARM_UP_STEPS :]]
    parts = {name: statistics.fmean(step[name] for step in steps) for name in PARTS}
    total = statistics.fmean(job.times())
    timed_cpu_s = job.cpu_s[max(job.cpu_s)] - job.cpu_s[turns.WARM_UP_STEPS]
    cpu_s = timed_cpu_s / len(job.times()) / turns.NUM_RANKS
    return parts | {
        "launcher and daemons": cpu_s - sum(parts.values()),
        "waiting for the other rank or a CPU": total - cpu_s,
        "total": total,
    }


def measure(muster: str, workload: Workload) -> list[dict[str, float]]:
    """Return the profile of each job."""
    stock, *own = workload.commands(muster, workload.num_steps)
    commands = [["env", f"{PROFILE_VARIABLE}=stock", *stock]]
    commands += [["env", f"{PROFILE_VARIABLE}=muster", *command] for command in own]
    with turns.run_in_turns(commands, workload.num_steps) as jobs:
        return [read_profile(job) for job in jobs]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("muster", type=os.path.abspath)
    parser.add_argument("workloads", nargs="+", choices=list(WORKLOADS))
    options = parser.parse_args()
    columns = {}
    for name in options.workloads:
        profiles = measure(options.muster, WORKLOADS[name])
        stock_s = profiles[0]["total"]
        for system, profile in zip(WORKLOADS[name].columns, profiles, strict=True):
            columns[f"{name}, {system}"] = {part: seconds / stock_s for part, seconds in profile.items()}
    print(format_header("% of DDP's step", *columns))
    for part in profiles[0]:
        print(format_row(part, *(f"{100 * column[part]:.1f}" for column in columns.values())))


if __name__ == "__main__":
    main()
