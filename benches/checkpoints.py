"""Compares the training pause for a checkpoint with one copy of the state in memory, and measures the added memory.

    python benches/checkpoints.py MUSTER [--megabytes 1000] [--rounds 3]

Checkpoints alternate with plain copies on one thread, to new memory (with huge pages, as a rank's allocator would
request) and to reused memory. The pause is the event field ``checkpoint_ms``. The first checkpoint allocates buffers,
so it is listed separately. Memory is sampled throughout that one, and twice for each later one.
"""

import argparse
import json
import mmap
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from finetuning import memory_bytes
from report.tables import Spread, format_header, format_row

SCRIPT = Path(__file__).resolve().with_name("checkpoints_script.py")
INTERVAL = 3
# The state's location, the device and the number of ranks.
CASES = [("device", "simulated", 2), ("device", "cpu", 2), ("host", "cpu", 2), ("host", "cpu", 1)]


def copy_ms(source: bytes) -> list[float]:
    """Return the time for a copy to new memory, and for another to the same memory."""
    times = []
    with mmap.mmap(-1, len(source), mmap.MAP_PRIVATE) as target:
        target.madvise(mmap.MADV_HUGEPAGE)
        for _ in range(2):
            start = time.perf_counter()
            target[:] = source
            times.append(1000 * (time.perf_counter() - start))
    return times


def follow_checkpoint(lines: Iterable[str], step: int, pid: int) -> tuple[float, int]:
    """Wait until a checkpoint is committed and the program is idle. Return the pause and the highest memory seen."""
    pause_ms = 0.0
    peak_bytes = 0
    awaited = {("step", step + INTERVAL - 1)}
    if step:
        awaited.add(("checkpoint", step))
    for event in (json.loads(line) for line in lines if line.startswith("{")):
        pause_ms += event.get("checkpoint_ms", 0)
        if (key := (event["event"], event.get("step"))) in awaited:
            awaited.remove(key)
            peak_bytes = max(peak_bytes, memory_bytes(pid))
        if not awaited:
            return pause_ms, peak_bytes
    raise SystemExit("the job ended early")


def measure(command: list[str], source: bytes, num_rounds: int, folder: str) -> list[object]:
    """Run one job, and return the cells of its row."""
    paths = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    variables = {**os.environ, "MUSTER_STATE": f"{folder}/state", "PYTHONPATH": os.pathsep.join(paths)}
    last_step = INTERVAL * (num_rounds + 2)
    rounds = []
    command = [*command, str(len(source)), str(last_step)]
    with (
        subprocess.Popen(command, cwd=folder, env=variables, stdout=subprocess.PIPE, text=True) as job,
        ThreadPoolExecutor(1) as reader,
    ):
        assert job.stdout is not None
        memory = [follow_checkpoint(job.stdout, step=0, pid=job.pid)[1]]
        for step in range(INTERVAL, last_step, INTERVAL):
            Path(folder, str(step)).touch()
            checkpoint = reader.submit(follow_checkpoint, job.stdout, step, job.pid)
            while step == INTERVAL and wait([checkpoint], timeout=0.1).not_done:
                memory.append(memory_bytes(job.pid))
            pause_ms, peak_bytes = checkpoint.result()
            memory.append(peak_bytes)
            rounds.append((pause_ms, *copy_ms(source)))
        Path(folder, str(last_step)).touch()
        job.communicate()
    if job.returncode:
        raise SystemExit("the job failed")
    (first_ms, *_), *rounds = rounds
    return [
        f"{first_ms:.0f}",
        f"{statistics.median(pause for pause, *_ in rounds):.0f}",
        Spread.of(pause / new for pause, new, _ in rounds),
        Spread.of(pause / reused for pause, _, reused in rounds),
        f"{(max(memory) - memory[0]) / len(source):.2f}",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("muster", type=os.path.abspath)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    source = b"\1" * (args.megabytes * 1_000_000)
    ratios = ["pause / copy to new memory", "pause / copy to reused memory", "added memory / state"]
    print(format_header("state location", "device", "ranks", "first pause, ms", "later pauses, ms", *ratios))
    for location, device, ranks in CASES:
        command = [args.muster, "run", f"--nproc={ranks}:{ranks}", "--shards=2", "--json", "--detect-ms=20000"]
        command += [f"--state-location={location}", f"--checkpoint-every={INTERVAL}"]
        command += ["--", sys.executable, str(SCRIPT), device]
        with tempfile.TemporaryDirectory() as folder:
            print(format_row(location, device, ranks, *measure(command, source, args.rounds, folder)), flush=True)


if __name__ == "__main__":
    main()
