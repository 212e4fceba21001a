"""Two stages with 16 shards: how long they idle, and their speed beside torch.distributed.pipelining.

python benches/partitions/pipeline.py MUSTER [ROUNDS]

Each round runs both, one after the other. The bubble is the part of the time from a step's first forward pass to its
last backward pass in which a stage does not compute, in the mean of both stages. The formula is for processors of one
speed, which those of a virtual machine are not: so each round has one more run, whose ranks keep swapping processors.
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

from runs import ROOT, WARM, gpt, settings, train

CONTEXT, BATCH, SHARDS = 128, 32, 16
SIZES = (8, 4, 256, CONTEXT, BATCH, SHARDS, 8)
LINE = "Muster {:.0f} and PyTorch {:.0f} tokens/s: {:.3f}; bubble {:.1%}, and {:.1%} when swapping"
SWAP_S = 0.1
LOG = "warn,muster_rank_engine=debug"


def with_torch() -> float:
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, str(ROOT / "benches/peers/torch_pipeline.py"), f"{folder}/store", *map(str, SIZES)]
        shared = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        with subprocess.Popen(command, env={**shared, "RANK": "1"}):
            times = subprocess.check_output(command, env={**shared, "RANK": "0"}, text=True)
    return median(map(float, times.split()[WARM:]))


def ranks_below(pid: str) -> Iterator[str]:
    if Path(f"/proc/{pid}/cmdline").read_text().split("\0")[1:2] == ["rank"]:
        yield pid
        return
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        for child in children.read_text().split():
            yield from ranks_below(child)


@contextmanager
def swapping_processors() -> Iterator[None]:
    processors, ranks, done = sorted(os.sched_getaffinity(0))[:2], list[str](), Event()

    def swap() -> None:
        while not done.wait(SWAP_S):
            processors.reverse()
            with suppress(FileNotFoundError, ProcessLookupError):
                if len(ranks) < 2:
                    ranks[:] = ranks_below("self")
                for rank, processor in zip(ranks, processors, strict=False):
                    for task in Path(f"/proc/{rank}/task").iterdir():
                        os.sched_setaffinity(int(task.name), [processor])

    thread = Thread(target=swap)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    if len(ranks) != 2:
        raise SystemExit(f"{len(ranks)} ranks were found, not 2")


def bubble(log: str) -> float:
    steps: dict[int, list[tuple[int, int]]] = {}
    for step, busy, span in re.findall(r"step=(\d+) stage=\d+ busy_us=(\d+) span_us=(\d+)", log):
        steps.setdefault(int(step), []).append((int(busy), int(span)))
    return median(
        1 - sum(busy for busy, _ in stages) / len(stages) / max(span for _, span in stages)
        for step, stages in steps.items()
        if step >= WARM
    )


def main() -> None:
    job = gpt(*SIZES) + settings("workers.partition=stages")
    rounds = []
    for _ in range(int(sys.argv[2]) if len(sys.argv) > 2 else 5):
        run = train(sys.argv[1:2], job, 2, log=LOG)
        ours, theirs = (BATCH * CONTEXT * 1e3 / step_ms for step_ms in (run.step_ms(), with_torch()))
        with swapping_processors():
            swapped = train(sys.argv[1:2], job, 2, log=LOG)
        rounds.append((ours, theirs, ours / theirs, bubble(run.log), bubble(swapped.log)))
        print(LINE.format(*rounds[-1]), flush=True)
    medians = map(median, zip(*rounds, strict=True))
    print("medians:", LINE.format(*medians))
    print(f"the formula's bubble: {1 / (SHARDS + 1):.1%}")


if __name__ == "__main__":
    main()
