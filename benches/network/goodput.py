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
from statistics import median
from typing import NamedTuple

from benches.report import run_main
from benches.report.tables import Spread, format_header, format_row

from .failing_job import WORKLOAD, FailingJob, Setup, System
from .hosts import enter_private_namespaces
from .job import WARM_UP_STEPS
from .progress import Curve, Progress

# The time of a step's passes. The schedule is in these units, so that it is the same for all systems.
STEP_S = 1.5 * WORKLOAD.backward_s
STEADY_STEPS = 6
KILL_INTERVAL_STEPS = 30
OUTAGE_STEPS = 20
RETURN_STEPS = 20
# The steps after a machine is lost for good, in which Muster may divide the shards again.
SETTLING_STEPS = 30


class Scenario(Enum):
    UNDISTURBED = "no failure"
    KILLED = "a program is killed"
    REPLACED = "a host is replaced"
    SPARE = "the same, with a spare host"
    LOST = "a host is lost for good"


class Span(NamedTuple):
    """The time that counts for one round of a scenario."""

    scenario: Scenario
    start_s: float
    end_s: float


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
    parser.add_argument("--curves", type=Path, metavar="FILE", help="append the input of benches.network.chart")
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
        # The processes of a killed launcher may still write a checkpoint.
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, ExitStack() as stack:
            job = FailingJob(setup, os.path.abspath(muster), Path(folder), stack)
            spans = list(run_schedule(job, has_spare, options.rounds))
        progress = Progress(job.updates)
        for cells in describe(progress, spans, has_spare):
            print(format_row(num_shards, setup.system.value, *cells), flush=True)
        if options.curves and not has_spare:
            to_curve(setup, progress, spans).append_to(options.curves)


def run_schedule(job: FailingJob, has_spare: bool, num_rounds: int) -> Iterator[Span]:
    """Cause the failures, and yield a span for each round."""

    def run(num_steps: int) -> float:
        job.run_until(time.monotonic() + num_steps * STEP_S)
        return time.monotonic()

    def recover(num_steps: int) -> float:
        run(num_steps - STEADY_STEPS)
        end_s = time.monotonic() + STEADY_STEPS * STEP_S
        # A system that needs longer to recover gets the time, and pays for it.
        job.run_steps(2)
        job.run_until(end_s)
        return time.monotonic()

    job.run_steps(2 * WARM_UP_STEPS)
    for _ in range(num_rounds):
        yield Span(Scenario.UNDISTURBED, time.monotonic(), run(STEADY_STEPS))
    for _ in range(0 if has_spare else num_rounds):
        start_s = time.monotonic()
        job.kill_program()
        yield Span(Scenario.KILLED, start_s, recover(KILL_INTERVAL_STEPS))
    for _ in range(num_rounds):
        start_s = time.monotonic()
        host = job.lose_host()
        run(OUTAGE_STEPS)
        job.start_host(host)
        yield Span(Scenario.SPARE if has_spare else Scenario.REPLACED, start_s, recover(RETURN_STEPS))
    if not has_spare:
        job.lose_host()
        run(SETTLING_STEPS)
        for _ in range(num_rounds):
            yield Span(Scenario.LOST, time.monotonic(), run(STEADY_STEPS))


def describe(progress: Progress, spans: list[Span], has_spare: bool) -> Iterator[list[object]]:
    """Yield the cells of each scenario. A figure is the median and the range of its rounds."""
    windows = {
        scenario: [progress.window(span.start_s, span.end_s) for span in rounds]
        for scenario, rounds in itertools.groupby(spans, key=lambda span: span.scenario)
    }
    full_speed = median(window.samples_per_s for window in windows[Scenario.UNDISTURBED])
    for scenario, rounds in windows.items():
        is_steady = scenario in {Scenario.UNDISTURBED, Scenario.LOST}
        yield [
            f"{scenario.value}, with a spare host" if is_steady and has_spare else scenario.value,
            Spread.of(window.samples_per_s for window in rounds),
            "" if is_steady else Spread.of(window.seconds - window.num_useful / full_speed for window in rounds),
            sum(window.num_skipped for window in rounds),
            sum(window.num_repeated for window in rounds),
        ]


def to_curve(setup: Setup, progress: Progress, spans: list[Span]) -> Curve:
    """Return a job's progress until it loses a machine for good."""
    spans = [span for span in spans if span.scenario is not Scenario.LOST]
    start_s = spans[0].start_s
    end_s = spans[-1].end_s
    updates = [update for update in progress.useful if start_s < update.time_s <= end_s]

    def times_of(scenario: Scenario) -> list[float]:
        return [span.start_s - start_s for span in spans if span.scenario is scenario]

    return Curve(
        system=setup.system.value,
        num_shards=setup.num_shards,
        times_s=[update.time_s - start_s for update in updates],
        num_samples=[update.num_samples for update in updates],
        kills_s=times_of(Scenario.KILLED),
        outages_s=times_of(Scenario.REPLACED),
    )


if __name__ == "__main__":
    run_main(main)
