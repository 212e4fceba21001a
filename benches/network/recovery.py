"""Divide the time of a recovery with 2 GB of state, on two emulated machines.

PYTHONPATH=python python -m benches.network.recovery MUSTER [SYSTEM...]

The second machine is powered off, and a new one starts after the first has trained alone for some steps. This needs
root, `ip`, `tc` and 20 GB of memory. Everything runs in private namespaces, without a route to the outside.
"""

import argparse
import os
import shutil
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benches.report import run_main
from benches.report.tables import Spread, format_header, format_row

from .cases import Workload
from .failing_job import FailingJob, Setup, System
from .hosts import Site, enter_private_namespaces
from .job import STEP_TIMEOUT_S, WARM_UP_STEPS

WORKLOAD = Workload(num_parameters=160 << 20, bucket_divisor=1, backward_s=0.6)
SYSTEMS = {"device-state": System.DEVICE_STATE, "groups": System.GROUPS}
NUM_TIMED_STEPS = 3
POLL_INTERVAL_S = 0.01
# The transfer is timed between these shares of the state, which other messages cannot reach.
FIRST_SHARE = 0.01
LAST_SHARE = 0.99


class Recovery(NamedTuple):
    """The seconds of each part."""

    # Until the survivor computes the lost shard.
    detection: float
    # From starting the new machine's launcher to the program's loop. The survivor trains meanwhile.
    start: float
    # From the survivor's last update before the transfer to the first byte.
    connecting: float
    transfer: float
    # From the last byte to the new rank's first forward pass.
    loading: float
    # The time by which the join has delayed training.
    pause: float


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benches.network.recovery",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("muster", help="the binary")
    parser.add_argument("names", nargs="*", metavar="SYSTEM", help=", ".join(SYSTEMS))
    parser.add_argument("--gbits", type=float, default=2.5, help="the rate of the links, in Gbit/s")
    parser.add_argument("--rounds", type=int, default=3, help="the number of recoveries")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in SYSTEMS]:
        parser.error(f"unknown system {unknown[0]}; expected one of: {', '.join(SYSTEMS)}")
    if options.rounds < 1 or options.gbits <= 0:
        parser.error("--rounds and --gbits must be positive")
    if (muster := shutil.which(options.muster)) is None:
        parser.error(f"{options.muster} is not an executable file")
    enter_private_namespaces()
    bytes_per_s = options.gbits * 1e9 / 8
    columns = [f"{name}, s" for name in (*Recovery._fields, "plain TCP")]
    print(format_header("system", *columns, "pause / plain TCP"))
    for name in options.names or SYSTEMS:
        setup = Setup(SYSTEMS[name], num_shards=2, has_spare=False, workload=WORKLOAD, link_bytes_per_s=bytes_per_s)
        stream_s = time_stream(bytes_per_s)
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            job = FailingJob(setup, os.path.abspath(muster), Path(folder), stack)
            job.run_steps(WARM_UP_STEPS)
            rounds = [recover(job) for _ in range(options.rounds)]
        parts = map(Spread.of, zip(*rounds, strict=True))
        ratio = Spread.of(recovery.pause / stream_s for recovery in rounds)
        print(format_row(setup.system.value, *parts, f"{stream_s:.2f}", ratio), flush=True)


def time_stream(bytes_per_s: float) -> float:
    """Return the time that the state needs on an idle link. An emulated one stays below a high nominal rate."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        site = Site(num_hosts=2, latency_ms=0, folder=Path(folder), stack=stack)
        site.limit_links(bytes_per_s)
        return site.time_stream(WORKLOAD.state_bytes)


def recover(job: FailingJob) -> Recovery:
    """Replace the second machine, right after a step."""
    joint_step_s = time_steps(job)
    wait_until(job, lambda: job.updates[-1].step == job.updates[-2].step)
    failed_s = time.monotonic()
    # The survivor's own shard of this step has begun, or is about to.
    step_start_s = update_times(job)[-1]
    host = job.lose_host()
    lone_step_s = time_steps(job)
    _, takeover_s, *_ = mark_times(job, 0, "forward", since_s=step_start_s)

    started_s = time.monotonic()
    num_updates = len(job.updates)
    sent_before, _ = job.site.bytes_sent()
    job.start_host(host)

    def time_when_sent(share: float) -> float:
        return wait_until(job, lambda: job.site.bytes_sent()[0] >= sent_before + share * WORKLOAD.state_bytes)

    first_byte_s = time_when_sent(FIRST_SHARE)
    last_byte_s = time_when_sent(LAST_SHARE)
    margin_s = (last_byte_s - first_byte_s) * FIRST_SHARE / (LAST_SHARE - FIRST_SHARE)
    first_byte_s -= margin_s
    last_byte_s += margin_s
    wait_until(job, lambda: bool(mark_times(job, host, "forward", since_s=started_s)))
    forward_s = mark_times(job, host, "forward", since_s=started_s)[0]
    wait_until(job, lambda: update_times(job)[-1] > forward_s)

    lone_updates = [it.time_s for it in job.updates[num_updates - 1 :] if it.host == 0 and it.time_s < forward_s]
    last_before = max(index for index, time_s in enumerate(lone_updates) if time_s < first_byte_s)
    undisturbed_s = (len(lone_updates) - 1 - last_before) * lone_step_s + joint_step_s
    return Recovery(
        detection=takeover_s - failed_s,
        start=mark_times(job, host, "loop", since_s=started_s)[0] - started_s,
        connecting=first_byte_s - lone_updates[last_before],
        transfer=last_byte_s - first_byte_s,
        loading=forward_s - last_byte_s,
        pause=update_times(job)[-1] - lone_updates[last_before] - undisturbed_s,
    )


def time_steps(job: FailingJob) -> float:
    """Return the time of the first machine's next steps, after two in which it adapts."""
    num_updates = len(update_times(job)) + 2 + NUM_TIMED_STEPS
    wait_until(job, lambda: len(update_times(job)) >= num_updates)
    return median(end - start for start, end in pairwise(update_times(job)[-1 - NUM_TIMED_STEPS :]))


def update_times(job: FailingJob) -> list[float]:
    return [update.time_s for update in job.updates if update.host == 0]


def mark_times(job: FailingJob, host: int, name: str, since_s: float) -> list[float]:
    return [mark.time_s for mark in job.marks if (mark.host, mark.name) == (host, name) and mark.time_s > since_s]


def wait_until(job: FailingJob, is_met: Callable[[], bool]) -> float:
    """Let the job run until a condition is met, and return the time."""
    deadline_s = time.monotonic() + STEP_TIMEOUT_S
    while not is_met():
        if time.monotonic() > deadline_s:
            raise job.stopped()
        job.run_until(time.monotonic() + POLL_INTERVAL_S)
    return time.monotonic()


if __name__ == "__main__":
    run_main(main)
