"""Runs all suites of a tier, each in its own process, and continues after a failure."""

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from . import reports, rust
from .catalog import OTHER_SUITES, PACKAGE_SUITES
from .suite import Options, Suite, Tier, Versions
from .system import NUM_CORES, ROOT, Failure

# Tests often wait, so a small machine runs more suites than it has cores.
NUM_CONCURRENT_SUITES = 3


@dataclass(frozen=True)
class Result:
    suite: str
    has_passed: bool
    seconds: float

    def __str__(self) -> str:
        outcome = "passed" if self.has_passed else "FAILED"
        return f"{self.suite:<12}{outcome}{self.seconds:7.0f} s"


def run(options: Options) -> None:
    results = []
    # Only the Python package depends on the versions.
    if options.versions == Versions.NEWEST:
        results += [_run_alone(suite, options) for suite in OTHER_SUITES if suite.tier <= options.tier]

    # Running suites concurrently is cheaper than splitting each, because every process imports the frameworks.
    os.environ["MUSTER"] = str(rust.binary())
    with ThreadPoolExecutor(NUM_CONCURRENT_SUITES) as pool:
        results += pool.map(lambda suite: _run_logged(suite, options), PACKAGE_SUITES)

    print(f"== The {options.tier} tier, with the {options.versions} versions")
    print(*results, sep="\n")
    failed = [result.suite for result in results if not result.has_passed]
    if failed:
        raise Failure(f"failed suites: {', '.join(failed)}")


def _run_alone(suite: Suite, options: Options) -> Result:
    print(f"== {suite.name}", flush=True)
    return _run_suite(suite, options, arguments=[], log=None)


def _run_logged(suite: Suite, options: Options) -> Result:
    """Run a suite beside others, and print its output when it ends."""
    path = reports.FOLDER / f"{suite.name}-{options.versions}.log"
    path.parent.mkdir(parents=True, exist_ok=True)
    print(f"== {suite.name}: writing to {path}\n", end="", flush=True)
    arguments = [f"--numprocesses={NUM_CORES // NUM_CONCURRENT_SUITES}"]
    with open(path, "w") as log:
        result = _run_suite(suite, options, arguments, log.fileno())
    print(f"== {suite.name}\n{path.read_text(errors='replace')}", flush=True)
    return result


def _run_suite(suite: Suite, options: Options, arguments: list[str], log: int | None) -> Result:
    command = [sys.executable, "-m", "tests.runner", suite.name, f"--env={options.versions}", *arguments]
    if options.tier == Tier.FULL:
        command.append("--full")
    if options.allows_skips:
        command.append("--allow-skips")
    start = time.monotonic()
    process = subprocess.run(command, cwd=ROOT, stdout=log, stderr=log)
    return Result(suite.name, has_passed=process.returncode == 0, seconds=time.monotonic() - start)
