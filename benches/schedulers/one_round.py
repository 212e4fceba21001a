"""Measures one scheduler, and prints the figures as JSON. Run it in namespaces of its own: it stops no process."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from statistics import median

from .muster import Muster
from .scheduler import NUM_SLOTS, Scheduler, wait_until
from .slurm import Slurm

NUM_JOBS = 1000
NUM_SINGLE_JOBS = 5
IDLE_WINDOW_S = 5.0
LIST_INTERVAL_S = 2.0


def seconds(action: Callable[[], None]) -> float:
    started_at = time.monotonic()
    action()
    return time.monotonic() - started_at


def cpu_percent(pid: int) -> float:
    """Return the share of one core that a process uses in the next few seconds."""

    def cpu_seconds() -> float:
        # The id of a process's CPU-time clock, as clock_getcpuclockid(3) returns it.
        return time.clock_gettime(~pid << 3 | 2)

    before = cpu_seconds()
    time.sleep(IDLE_WINDOW_S)
    return (cpu_seconds() - before) / IDLE_WINDOW_S * 100


def seconds_to_first_output(scheduler: Scheduler, index: int) -> float:
    pipe = scheduler.folder / f"output-{index}"
    os.mkfifo(pipe)
    with ThreadPoolExecutor() as pool:
        started_at = time.monotonic()
        submitted = pool.submit(scheduler.submit, f"echo > {pipe}")
        pipe.read_text()
        elapsed_s = time.monotonic() - started_at
        submitted.result()
    return elapsed_s


def measure(scheduler: Scheduler) -> dict[str, float]:
    scheduler.start()
    figures: dict[str, float] = {}
    figures["idle leader, % of a core"] = cpu_percent(scheduler.leader_pid())
    delays = [seconds_to_first_output(scheduler, index) for index in range(NUM_SINGLE_JOBS)]
    figures["one job, to its first output, ms"] = median(delays) * 1000

    started_at = time.monotonic()
    figures["submitting the array, ms"] = seconds(partial(scheduler.submit_array, NUM_JOBS, "true")) * 1000
    with ThreadPoolExecutor() as pool:
        finished = pool.submit(seconds, scheduler.wait_for_array)
        submit_s = time.monotonic() - started_at
        listings = [seconds(scheduler.list_jobs)]
        while wait([finished], timeout=LIST_INTERVAL_S).not_done:
            listings.append(seconds(scheduler.list_jobs))
    figures["jobs finished per second"] = NUM_JOBS / (submit_s + finished.result())
    figures["listing the queue meanwhile, ms"] = median(listings) * 1000
    figures["waiting for the ended array, ms"] = seconds(scheduler.wait_for_array) * 1000

    started = scheduler.folder / "started"
    started.mkdir()
    scheduler.submit_array(NUM_JOBS, f"mktemp -p {started}; exec sleep 1000")
    wait_until(lambda: len(os.listdir(started)) == NUM_SLOTS, "all slots to be busy")
    figures["leader with the array queued, % of a core"] = cpu_percent(scheduler.leader_pid())
    return figures


def main(folder: str, name: str, muster: str) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # Slurm resolves no IPv4 address on a machine whose only one is 127.0.0.1.
    subprocess.run(["ip", "address", "add", "127.0.0.2/8", "dev", "lo"], check=True)
    scheduler = Slurm(Path(folder)) if name == "Slurm" else Muster(Path(folder), muster)
    print(json.dumps(measure(scheduler)))


if __name__ == "__main__":
    main(*sys.argv[1:])
