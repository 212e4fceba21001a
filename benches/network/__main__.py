"""Compare the step time and the traffic of Muster and torchrun, on emulated machines with limited links.

PYTHONPATH=python python -m benches.network MUSTER [ROW...]

The model's passes sleep, as a host does while its GPU computes. The links are as slow as makes a ring all-reduce of
float32 gradients take 0.5 or 1.5 times a step's backward passes. This needs root, `ip` and `tc`. Everything runs in
private namespaces, without a route to the outside.
"""

import argparse
import itertools
import os
import shutil
import statistics
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from benches.report import run_main
from benches.report.tables import MIN_PAIRS, Spread, format_header, format_row

from .cases import MANY_SHARDS, ROWS, Launch, Row, Workload
from .hosts import enter_private_namespaces
from .job import Job, Step
from .traffic import busiest_machine, cover_all

# The time of a ring all-reduce, relative to the backward passes of a step.
LINKS = (0.5, 1.5)

# The timed steps of each job, for each link.
Results = dict[tuple[Launch, float], list[Step]]


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benches.network", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("muster", help="the binary")
    parser.add_argument("names", nargs="*", metavar="ROW", help=", ".join(ROWS))
    parser.add_argument("--rounds", type=int, default=MIN_PAIRS, help="the timed steps of each job on each link")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in ROWS]:
        parser.error(f"unknown row {unknown[0]}; expected one of: {', '.join(ROWS)}")
    if options.rounds < MIN_PAIRS:
        parser.error(f"a confidence interval needs at least {MIN_PAIRS} rounds")
    if (muster := shutil.which(options.muster)) is None:
        parser.error(f"{options.muster} is not an executable file")
    enter_private_namespaces()
    rows = [ROWS[name] for name in options.names or ROWS]
    results: dict[Workload, Results] = {}
    print(format_header("Muster", "baseline", "speedup, faster link", "speedup, slower link", "bytes / baseline"))
    for row in rows:
        if row.workload not in results:
            same = [other for other in rows if other.workload == row.workload]
            launches = {launch: None for other in same for launch in (other.muster, other.baseline) if launch}
            with tempfile.TemporaryDirectory() as folder:
                arguments = list(launches), os.path.abspath(muster), Path(folder), options.rounds
                results[row.workload] = measure(row.workload, *arguments)
        print(format_row(row.title, row.baseline_title, *compare(row, results[row.workload])), flush=True)


def measure(workload: Workload, launches: list[Launch], muster: str, folder: Path, num_rounds: int) -> Results:
    """Run the jobs in turns of one step."""
    results: Results = {}
    with ExitStack() as stack:
        jobs = {}
        for number, launch in enumerate(launches):
            (folder / str(number)).mkdir()
            jobs[launch] = Job(workload, launch, muster, folder / str(number), stack)
        with ThreadPoolExecutor() as threads:
            list(threads.map(Job.warm_up, jobs.values()))
        for link in LINKS:
            for launch, job in jobs.items():
                job.site.limit_links(workload.ring_bytes / (link * workload.backward_s))
                for _ in range(launch.num_settling_steps):
                    job.step()
            for _, (launch, job) in itertools.product(range(num_rounds), jobs.items()):
                results.setdefault((launch, link), []).append(job.step())
            for launch in jobs:
                times = (f"{step.seconds:.3f}" for step in results[launch, link])
                print(link, *(launch.options or ["torchrun"]), "s:", *times, file=sys.stderr, flush=True)
        for job in jobs.values():
            print(job.read_log(), end="", file=sys.stderr)
    return results


def compare(row: Row, results: Results) -> Iterator[str]:
    """Yield the speedup on each link, and then the ratio of the bytes on the slower one."""
    for link in LINKS:
        own = results[row.muster, link]
        baseline = results[row.baseline, link] if row.baseline else [best_step(row.workload, link)] * len(own)
        yield str(Spread.of_ratio([step.seconds for step in baseline], [step.seconds for step in own]))
    own_bytes, baseline_bytes = (statistics.median(step.num_bytes for step in steps) for steps in (own, baseline))
    yield f"{own_bytes / baseline_bytes:.2f}"


def best_step(workload: Workload, link: float) -> Step:
    """Return the shortest step that any assignment of ``MANY_SHARDS`` allows, if only sleeping and links take time.

    The all-reduce overlaps with the whole backward pass of the last shard.
    """
    backward_s = workload.backward_s * workload.num_ranks / MANY_SHARDS
    machines = [str(number) for number in range(workload.num_hosts)]
    steps = []
    for counts in itertools.product(range(1, MANY_SHARDS), repeat=workload.num_hosts):
        if sum(counts) == MANY_SHARDS:
            num_bytes = busiest_machine(cover_all(counts), machines) * 4 * workload.num_parameters
            transfer_s = num_bytes / workload.ring_bytes * link * workload.backward_s
            steps.append(Step(1.5 * backward_s * max(counts) + max(0, transfer_s - backward_s), round(num_bytes)))
    return min(steps)


if __name__ == "__main__":
    run_main(main)
