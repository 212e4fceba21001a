"""Measure the per-step overhead of muster.Run, using a program that computes nothing.

PYTHONPATH=python python benches/protocol.py MUSTER [RANKS]

Prints the median step time in milliseconds. A step sends a gradient of a few values, all-reduces it, receives the mean,
and requests the next step.
"""

import statistics
import subprocess
import sys
import time

from report.tables import format_header, format_row

STEPS = 5_000
WARM_UP_STEPS = 500


def program() -> None:
    from muster._host.rank import COMPUTE, UPDATE, ShardResult, Status, create_host

    tensors = [["weight", [16]], ["rest", [16]]]
    hello = {
        "tensors": tensors,
        "num_of_model": 1,
        "total_steps": STEPS,
        "batch_size": 8,
        "num_with_gradient": 1,
        "num_samples": 8,
        "numerics": "",
        "is_on_device": False,
        "has_explicit_shards": False,
        "collective_timeout_s": 0,
    }
    rank = create_host(hello, num_shards=1, num_elements=16, length=48)
    reply = rank.request(0, Status())
    step = 0
    times = [time.perf_counter()]
    while reply.action == COMPUTE:
        while reply.action == COMPUTE:
            reply = rank.request(step, ShardResult(reply.shard, 1, bytes(32)))
        assert reply.action == UPDATE, reply
        step += 1
        reply = rank.request(step, Status())
        times.append(time.perf_counter())
    steps = [after - before for before, after in zip(times[WARM_UP_STEPS:], times[WARM_UP_STEPS + 1 :], strict=False)]
    print("ms per step:", round(statistics.median(steps) * 1e3, 3), flush=True)


def main() -> None:
    muster = sys.argv[1]
    ranks = sys.argv[2] if len(sys.argv) > 2 else "1"
    command = [muster, "run", "--nproc", ranks, "--shards", ranks, "--fresh", "--", sys.executable, __file__]
    output = subprocess.run([*command, "program"], capture_output=True, text=True, check=True).stdout
    step_ms = max(float(line.split()[-1]) for line in output.splitlines() if "ms per step:" in line)
    print(format_header("ranks", "median step, ms"))
    print(format_row(ranks, step_ms))


if __name__ == "__main__":
    program() if sys.argv[1] == "program" else main()
