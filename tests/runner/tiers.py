"""Runs the suites of a tier side by side, each in its own process, and continues after a failure."""

import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from . import reports, rust
from .catalog import PACKAGE_SUITES, SUITES
from .rust import RustSuite
from .suite import Options, Selection, Suite, Tier, Versions
from .system import NUM_CORES, ROOT, Failure, idle_seconds

# Tests often wait, so a small machine runs more suites than it has cores. Running suites concurrently is cheaper than
# splitting each, because every process imports the frameworks.
NUM_SLOTS = 3
NUM_SLOWEST = 30


@dataclass(frozen=True)
class Result:
    suite: str
    has_passed: bool
    seconds: float
    # The time for which the machine's average core had no work while the suite ran.
    idle_seconds: float

    def __str__(self) -> str:
        outcome = "passed" if self.has_passed else "FAILED"
        return f"{self.suite:<12}{outcome}{self.seconds:7.0f} s, machine{self.idle_seconds / self.seconds:4.0%} idle"


def all_suites(options: Options) -> Selection:
    # Only the Python package depends on the versions.
    suites = SUITES.values() if options.versions == Versions.NEWEST else PACKAGE_SUITES
    return {suite.name: [] for suite in suites if suite.tier <= options.tier}


def run(selection: Selection, options: Options) -> None:
    if options.tier == Tier.FULL:
        rust.refresh_embedded_files()
    os.environ["MUSTER"] = str(rust.binary())
    start_time = time.time()
    results = _run_in_slots(selection, options)

    print(f"== The {options.tier} tier, with the {options.versions} versions")
    reports.print_slowest(reports.written_since(start_time, options.tier), count=NUM_SLOWEST)
    print(*results, sep="\n")
    failed = [result.suite for result in results if not result.has_passed]
    if failed:
        raise Failure(f"failed suites: {', '.join(failed)}")


def _run_in_slots(selection: Selection, options: Options) -> list[Result]:
    """Start the suites in the order of the catalog, each as soon as it has its slots."""
    slots = threading.Semaphore(NUM_SLOTS)

    def run_and_release(suite: Suite) -> Result:
        try:
            return _run_suite(suite, selection[suite.name], options)
        finally:
            slots.release(_num_slots(suite, options.tier))

    suites = [suite for suite in SUITES.values() if suite.name in selection]
    futures = []
    with ThreadPoolExecutor(NUM_SLOTS) as pool:
        for suite in suites:
            for _ in range(_num_slots(suite, options.tier)):
                slots.acquire()
            futures.append(pool.submit(run_and_release, suite))
    return [future.result() for future in futures]


def _num_slots(suite: Suite, tier: Tier) -> int:
    if tier == Tier.FULL and suite not in PACKAGE_SUITES:
        # Some of these load the whole machine, or replace the binary.
        return NUM_SLOTS
    return 2 if isinstance(suite, RustSuite) else 1


def _run_suite(suite: Suite, arguments: list[str], options: Options) -> Result:
    """Run a suite, and print its output when it ends."""
    command = [sys.executable, "-m", "tests.runner", suite.name, f"--env={options.versions}", *arguments]
    if suite in PACKAGE_SUITES:
        command.append(f"--numprocesses={NUM_CORES // NUM_SLOTS}")
    if options.tier == Tier.FULL:
        command.append("--full")
    if options.allows_skips:
        command.append("--allow-skips")

    path = reports.FOLDER / f"{suite.name}-{options.versions}.log"
    path.parent.mkdir(parents=True, exist_ok=True)
    print(f"== {suite.name}: writing to {path}\n", end="", flush=True)
    start = time.monotonic()
    idle_at_start = idle_seconds()
    with open(path, "w") as log:
        process = subprocess.run(command, cwd=ROOT, stdout=log, stderr=log)
    result = Result(
        suite.name,
        has_passed=process.returncode == 0,
        seconds=time.monotonic() - start,
        idle_seconds=idle_seconds() - idle_at_start,
    )
    print(f"== {suite.name}\n{path.read_text(errors='replace')}== {result}\n", end="", flush=True)
    return result
