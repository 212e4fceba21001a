"""Compares replica groups with stock FSDP2 and HSDP under torchrun, and times their recovery from a kill.

    python benches/groups.py MUSTER speed [--width 768] [--layers 13] [--rounds 3]
    python benches/groups.py MUSTER recovery [--rounds 3]

Both use the Llama example in groups of two, with one shard per group.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

from report import ROOT
from report.allocator import allocator_variables
from report.tables import Spread, format_header, format_row

SCRIPT = Path(__file__).with_name("groups_script.py")
GROUP_SIZE = 2
WARM_UP_STEPS = 2
KILLED_STEP = 10


class Event(NamedTuple):
    name: str
    step: int
    time: float


class Job:
    """A running benchmark script."""

    def __init__(self, folder: Path, launcher: list[str], options: list[str]) -> None:
        variables = os.environ | allocator_variables(in_group=True) | {"MUSTER_STATE": str(folder)}
        variables |= {"PYTHONPATH": f"{ROOT}/python:{ROOT}/examples/pytorch"}
        variables |= {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        self._events = folder / "events"
        self._log = folder / "log"
        self._events.touch()
        with self._log.open("w") as log:
            command = [*launcher, str(SCRIPT), str(folder), *options]
            self.process = subprocess.Popen(command, env=variables, stdout=log, stderr=log)

    def events(self) -> list[Event]:
        if self.process.poll():
            sys.exit(self._log.read_text())
        lines = map(str.split, self._events.read_text().splitlines())
        return [Event(name, int(step), float(seconds)) for name, step, seconds in lines]

    def wait_for_update(self, step: int, num_processes: int) -> float:
        """Return the time at which the last process has finished ``step``."""
        while len(ends := [event.time for event in self.events() if event[:2] == ("updated", step)]) < num_processes:
            time.sleep(0.2)
        return max(ends)


def train(launcher: list[str], options: list[str]) -> list[Event]:
    with tempfile.TemporaryDirectory() as folder:
        job = Job(Path(folder), launcher, options)
        job.process.wait()
        return job.events()


def time_steps(launcher: list[str], num_groups: int, num_steps: int, args: argparse.Namespace) -> Iterator[float]:
    """Run one step for each value that is read, and yield its seconds. In between, the job waits after its update."""
    last_step = WARM_UP_STEPS + num_steps
    sizes = [f"--width={args.width}", f"--layers={args.layers}", "--length=128", "--batch-size=16"]
    with tempfile.TemporaryDirectory() as folder:
        holds = {step: Path(folder, f"hold-{step}") for step in range(WARM_UP_STEPS + 1, last_step + 2)}
        for hold in holds.values():
            hold.touch()
        job = Job(Path(folder), launcher, [*sizes, f"--steps={last_step}"])
        job.wait_for_update(WARM_UP_STEPS, num_groups * GROUP_SIZE)
        for step, hold in holds.items():
            start = time.monotonic()
            hold.unlink()
            if step <= last_step:
                yield job.wait_for_update(step, num_groups * GROUP_SIZE) - start
        job.process.wait()


def under_muster(muster: str, num_groups: int, *flags: str) -> list[str]:
    sizes = f"--nproc={num_groups * GROUP_SIZE}", f"--group-size={GROUP_SIZE}", f"--shards={num_groups}"
    return [muster, "run", *sizes, "--detect-ms=10000", *flags, "--", sys.executable]


def under_torchrun(num_groups: int) -> list[str]:
    size = f"--nproc-per-node={num_groups * GROUP_SIZE}"
    return [sys.executable, "-m", "torch.distributed.run", "--master-addr=127.0.0.1", size]


def step_seconds(events: list[Event], last_step: int) -> float:
    ends = {event.step: event.time for event in events if event.name == "updated"}
    return (ends[last_step] - ends[WARM_UP_STEPS]) / (last_step - WARM_UP_STEPS)


def print_speedup(name: str, ours: Iterable[float], stock_name: str, stock: Iterable[float]) -> None:
    pairs = list(zip(ours, stock, strict=True))
    own_seconds, stock_seconds = (f"{median(times):.1f}" for times in zip(*pairs, strict=True))
    speedup = Spread.of(theirs / own for own, theirs in pairs)
    print(format_row(name, own_seconds, stock_name, stock_seconds, speedup), flush=True)


def speed(args: argparse.Namespace) -> None:
    print(format_header("Muster", "step, s", "torchrun", "its step, s", "speedup"))
    for name, flags in {"one group with `--no-shadows`": ["--no-shadows"], "one group": []}.items():
        ours = time_steps(under_muster(args.muster, 1, *flags), 1, args.rounds, args)
        print_speedup(name, ours, "FSDP2", time_steps(under_torchrun(1), 1, args.rounds, args))
    # Eight processes do not fit in memory together, so these jobs run one after the other.
    times = list(time_steps(under_muster(args.muster, 2), 2, args.rounds, args))
    print_speedup("two groups", times, "HSDP", time_steps(under_torchrun(2), 2, args.rounds, args))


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
    for name, default in {"width": 768, "layers": 13, "rounds": 3}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    args = parser.parse_args()
    {"speed": speed, "recovery": recovery}[args.part](args)


if __name__ == "__main__":
    main()
