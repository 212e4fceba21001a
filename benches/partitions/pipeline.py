"""Measure the pipeline bubble of two stages with 16 shards, and compare throughput with torch.distributed.pipelining.

python benches/partitions/pipeline.py MUSTER [ROUNDS]

Each round runs both systems in turn. The bubble is the fraction of time that a stage is idle between a step's first
forward pass and its last backward pass, averaged over both stages. The theoretical bubble assumes equally fast cores. A
virtual machine's cores differ in speed, so each round adds a run in which the ranks keep swapping cores.

The pipeline runs each shard as one micro-batch.
"""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median
from threading import Event, Thread

from runs import ROOT, WARM_UP_STEPS, gpt, settings, train

CONTEXT = 128
BATCH = 32
SHARDS = 16
# In the order of the arguments of `torch_pipeline.py`.
SIZES = {"layers": 8, "heads": 4, "width": 256, "context": CONTEXT, "batch": BATCH, "shards": SHARDS, "steps": 8}
LINE = "Muster {:.0f} tokens/s, PyTorch {:.0f} tokens/s, ratio {:.3f}; bubble {:.1%}, or {:.1%} when swapping cores"
SWAP_S = 0.1
LOG = "warn,muster_rank_engine=debug"


def with_torch() -> float:
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, str(ROOT / "benches/peers/torch_pipeline.py"), f"{folder}/store"]
        command += map(str, SIZES.values())
        shared = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        with subprocess.Popen(command, env={**shared, "RANK": "1"}):
            times = subprocess.check_output(command, env={**shared, "RANK": "0"}, text=True)
    return median(map(float, times.split()[WARM_UP_STEPS:]))


def descendant_ranks(pid: str) -> Iterator[str]:
    if Path(f"/proc/{pid}/cmdline").read_text().split("\0")[1:2] == ["rank"]:
        yield pid
        return
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        for child in children.read_text().split():
            yield from descendant_ranks(child)


@contextmanager
def swapping_cores() -> Iterator[None]:
    cores = sorted(os.sched_getaffinity(0))[:2]
    ranks = list[str]()
    done = Event()

    def swap() -> None:
        while not done.wait(SWAP_S):
            cores.reverse()
            with suppress(FileNotFoundError, ProcessLookupError):
                if len(ranks) < 2:
                    ranks[:] = descendant_ranks("self")
                for rank, core in zip(ranks, cores, strict=False):
                    for task in Path(f"/proc/{rank}/task").iterdir():
                        os.sched_setaffinity(int(task.name), [core])

    thread = Thread(target=swap)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    if len(ranks) != 2:
        raise SystemExit(f"expected 2 ranks, found {len(ranks)}")


def bubble(log: str) -> float:
    steps: dict[int, list[tuple[int, int]]] = {}
    for step, busy, span in re.findall(r"step=(\d+) stage=\d+ busy_us=(\d+) span_us=(\d+)", log):
        steps.setdefault(int(step), []).append((int(busy), int(span)))
    return median(
        1 - sum(busy for busy, _ in stages) / len(stages) / max(span for _, span in stages)
        for step, stages in steps.items()
        if step >= WARM_UP_STEPS
    )


def main() -> None:
    job = gpt(**SIZES) + settings("workers.partition=stages")
    rounds = []
    num_rounds = int(sys.argv[2]) if len(sys.argv) > 2 else 5
    for _ in range(num_rounds):
        run = train(sys.argv[1:2], job, 2, log=LOG)
        muster_speed, torch_speed = (BATCH * CONTEXT * 1e3 / step_ms for step_ms in (run.step_ms(), with_torch()))
        with swapping_cores():
            swapped = train(sys.argv[1:2], job, 2, log=LOG)
        rounds.append((muster_speed, torch_speed, muster_speed / torch_speed, bubble(run.log), bubble(swapped.log)))
        print(LINE.format(*rounds[-1]), flush=True)
    medians = map(median, zip(*rounds, strict=True))
    print("medians:", LINE.format(*medians))
    print(f"theoretical bubble: {1 / (SHARDS + 1):.1%}")


if __name__ == "__main__":
    main()
