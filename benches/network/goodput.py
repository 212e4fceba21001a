"""Compare what failures cost Muster, torchft and torchrun with checkpoints, on four emulated machines.

uv pip install --target DIR --no-deps torchft==0.2.0
uv pip install --target DIR 'opentelemetry-sdk==1.39.*' 'opentelemetry-exporter-otlp-proto-http==1.39.*'
PATH=DIR/bin:$PATH PYTHONPATH=python:DIR python -m benches.network.goodput MUSTER [SYSTEM...]

The systems run one after another, because restarts need the CPUs. Each gets the same failures at the same times. The
time that it loses is measured against its own speed without failures. This needs root, `ip` and `tc`. Everything runs
in private namespaces, without a route to the outside.
"""

import argparse
import itertools
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from enum import Enum
from pathlib import Path

from benches.report import run_main
from benches.report.tables import Spread, format_header, format_row

from .failing_job import WORKLOAD, FailingJob, Setup, System
from .hosts import enter_private_namespaces
from .job import WARM_UP_STEPS
from .progress import Progress, Window

# The time of a step's passes. The schedule is in these units, so that it is the same for all systems.
STEP_S = 1.5 * WORKLOAD.backward_s
UNDISTURBED_STEPS = 15
OUTAGE_STEPS = 20
RECOVERY_STEPS = 30


class Scenario(Enum):
    UNDISTURBED = "no failure"
    KILLED = "a program is killed"
    REPLACED = "a host is replaced"
    SPARE = "the same, with a spare host"
    LOST = "a host is lost for good"


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benches.network.goodput",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    systems = {system.name.lower().replace("_", "-"): system for system in System}
    parser.add_argument("muster", help="the binary")
    parser.add_argument("names", nargs="*", metavar="SYSTEM", help=", ".join(systems))
    parser.add_argument("--shards", type=int, nargs="+", choices=[4, 12], default=[4, 12])
    parser.add_argument("--rounds", type=int, default=5, help="the failures of each kind")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in systems]:
        parser.error(f"unknown system {unknown[0]}; expected one of: {', '.join(systems)}")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if (muster := shutil.which(options.muster)) is None:
        parser.error(f"{options.muster} is not an executable file")
    if "torchft" in (options.names or systems) and shutil.which("torchft_lighthouse") is None:
        parser.error("torchft_lighthouse is not on the PATH; --help shows how to install it")
    enter_private_namespaces()
    print(format_header("shards", "system", "scenario", "samples/s", "seconds lost per failure", "skipped", "repeated"))
    for num_shards, name, has_spare in itertools.product(options.shards, options.names or systems, [False, True]):
        setup = Setup(systems[name], num_shards, has_spare)
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            job = FailingJob(setup, os.path.abspath(muster), Path(folder), stack)
            for cells in describe(measure(job, has_spare, options.rounds), has_spare):
                print(format_row(num_shards, setup.system.value, *cells), flush=True)


def measure(job: FailingJob, has_spare: bool, num_rounds: int) -> dict[Scenario, list[Window]]:
    """Run the schedule of failures, and return a window for each."""
    job.run_steps(2 * WARM_UP_STEPS)
    scenarios = [Scenario.SPARE] if has_spare else [Scenario.KILLED, Scenario.REPLACED]
    schedule = [Scenario.UNDISTURBED, *(scenario for scenario in scenarios for _ in range(num_rounds))]
    if not has_spare:
        schedule.append(Scenario.LOST)
    spans = [(scenario, *play(job, scenario)) for scenario in schedule]
    progress = Progress(job.updates)
    windows: dict[Scenario, list[Window]] = {}
    for scenario, start_s, end_s in spans:
        windows.setdefault(scenario, []).append(progress.window(start_s, end_s))
    return windows


def play(job: FailingJob, scenario: Scenario) -> tuple[float, float]:
    """Cause one failure, and return the start and the end of the time that counts for it."""

    def run(num_steps: int) -> float:
        job.run_until(time.monotonic() + num_steps * STEP_S)
        return time.monotonic()

    start_s = time.monotonic()
    match scenario:
        case Scenario.UNDISTURBED:
            return start_s, run(UNDISTURBED_STEPS)
        case Scenario.KILLED:
            job.kill_program()
        case Scenario.REPLACED | Scenario.SPARE:
            host = job.lose_host()
            run(OUTAGE_STEPS)
            job.start_host(host)
        case Scenario.LOST:
            job.lose_host()
            return run(RECOVERY_STEPS), run(UNDISTURBED_STEPS)
    run(RECOVERY_STEPS)
    # A system that needs longer to recover gets the time, and pays for it.
    job.run_steps(1)
    return start_s, time.monotonic()


def describe(windows: dict[Scenario, list[Window]], has_spare: bool) -> Iterator[list[object]]:
    """Yield the cells of each scenario. A figure is the median and the range of its rounds."""
    full_speed = windows[Scenario.UNDISTURBED][0].samples_per_s
    for scenario, rounds in windows.items():
        is_steady = scenario in {Scenario.UNDISTURBED, Scenario.LOST}
        yield [
            f"{scenario.value}, with a spare host" if is_steady and has_spare else scenario.value,
            Spread.of(window.samples_per_s for window in rounds),
            "" if is_steady else Spread.of(window.seconds - window.num_useful / full_speed for window in rounds),
            sum(window.num_skipped for window in rounds),
            sum(window.num_repeated for window in rounds),
        ]


if __name__ == "__main__":
    run_main(main)
