"""Compares replica groups with stock FSDP2 and HSDP under torchrun, and times their recovery from a kill.

    python benches/groups.py MUSTER speed [--width 768] [--layers 13] [--steps 4] [--rounds 1]
    python benches/groups.py MUSTER recovery [--rounds 3]

Both use the Llama example in groups of two, with one shard per group.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import NamedTuple

from report import ROOT
from report.allocator import allocator_variables
from report.tables import Spread, format_header, format_row

SCRIPT = Path(__file__).with_name("groups_script.py")
GROUP_SIZE, WARM_UP_STEPS, KILLED_STEP = 2, 2, 10


class Event(NamedTuple):
    name: str
    step: int
    time: float


def train(launcher: list[str], options: list[str]) -> list[Event]:
    with tempfile.TemporaryDirectory() as folder:
        variables = os.environ | allocator_variables() | {"MUSTER_STATE": folder, "OMP_NUM_THREADS": "1"}
        variables |= {"PYTHONPATH": f"{ROOT}/python:{ROOT}/examples/pytorch", "GLOO_SOCKET_IFNAME": "lo"}
        command = [*launcher, str(SCRIPT), folder, *options]
        result = subprocess.run(command, env=variables, capture_output=True, text=True)
        if result.returncode:
            sys.exit(result.stdout + result.stderr)
        lines = map(str.split, Path(folder, "events").read_text().splitlines())
        return [Event(name, int(step), float(time)) for name, step, time in lines]


def under_muster(muster: str, num_groups: int, *flags: str) -> list[str]:
    sizes = f"--nproc={num_groups * GROUP_SIZE}", f"--group-size={GROUP_SIZE}", f"--shards={num_groups}"
    return [muster, "run", *sizes, "--detect-ms=10000", *flags, "--", sys.executable]


def under_torchrun(num_groups: int) -> list[str]:
    size = f"--nproc-per-node={num_groups * GROUP_SIZE}"
    return [sys.executable, "-m", "torch.distributed.run", "--master-addr=127.0.0.1", size]


def step_seconds(events: list[Event], last_step: int) -> float:
    ends = {event.step: event.time for event in events if event.name == "updated"}
    return (ends[last_step] - ends[WARM_UP_STEPS]) / (last_step - WARM_UP_STEPS)


def speed(args: argparse.Namespace) -> None:
    options = [f"--width={args.width}", f"--layers={args.layers}", f"--steps={args.steps}", "--length=128"]
    launchers = {
        "one group without shadow copies": under_muster(args.muster, 1, "--no-shadows"),
        "FSDP2": under_torchrun(1),
        "one group": under_muster(args.muster, 1),
        "HSDP": under_torchrun(2),
        "two groups": under_muster(args.muster, 2),
    }
    times: dict[str, list[float]] = {name: [] for name in launchers}
    for _ in range(args.rounds):
        for name, launcher in launchers.items():
            times[name].append(step_seconds(train(launcher, [*options, "--batch-size=16"]), args.steps))
    print(format_header("Muster", "step, s", "torchrun", "its step, s", "speedup"))
    for ours, stock in [("one group without shadow copies", "FSDP2"), ("one group", "FSDP2"), ("two groups", "HSDP")]:
        speedup = Spread.of(theirs / own for theirs, own in zip(times[stock], times[ours], strict=True))
        print(format_row(ours, f"{median(times[ours]):.1f}", stock, f"{median(times[stock]):.1f}", speedup))


def recover(muster: str, num_groups: int) -> tuple[float, float, float]:
    """Return the times from a kill to the next step, of a step, and of the program's first start."""
    events = train(under_muster(muster, num_groups), [f"--steps={KILLED_STEP + 1}", f"--kill-at={KILLED_STEP}"])
    first = {(event.name, event.step): event.time for event in reversed(events)}
    pause = first["updated", KILLED_STEP] - first["killed", KILLED_STEP]
    return pause, step_seconds(events, KILLED_STEP - 2), first["ready", 0] - first["started", 0]


def recovery(args: argparse.Namespace) -> None:
    print(format_header("groups", "kill to next step, s", "step, s", "program start without importing torch, s"))
    for num_groups in (1, 2):
        rounds = [recover(args.muster, num_groups) for _ in range(args.rounds)]
        print(format_row(num_groups, *map(Spread.of, zip(*rounds, strict=True))))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("muster")
    parser.add_argument("part", choices=["speed", "recovery"])
    for name, default in {"width": 768, "layers": 13, "steps": 4, "rounds": 1}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    args = parser.parse_args()
    {"speed": speed, "recovery": recovery}[args.part](args)


if __name__ == "__main__":
    main()
