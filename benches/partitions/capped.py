"""Train a 76M-parameter GPT on four workers with 1 GB each, while killing ranks in every phase of a step.

python benches/partitions/capped.py MUSTER KILLS PARTITION...

Requires root, and a memory cgroup under which this process can create children. Prints the planned and peak memory.
Fails unless each step is applied exactly once and the results are bitwise identical to one rank with no memory limit.
"""

import contextlib
import json
import os
import re
import signal
import socketserver
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from runs import ROOT, Run, gpt, settings, train

sys.path.append(str(ROOT / "python/tests"))
from local_cluster import Cluster

LIMIT = 1_000_000_000
RANKS = 4
# Failpoints (places where a rank can be paused). At `reduce`, the ranks confirm that their sums are complete.
FAILPOINTS = ("sum", "reduce", "gather", "compute", "reduced")


class Killer(socketserver.ThreadingTCPServer):
    """A failpoint server that kills one rank per step from the third step on.

    After each step, every segment (slice of the training state) is held by two ranks again.
    """

    daemon_threads = True

    def __init__(self, num_kills: int) -> None:
        super().__init__(("127.0.0.1", 0), FailpointHandler)
        self.num_kills = num_kills
        self.from_step = 2
        self.lock = threading.Lock()
        self.kills: Counter[str] = Counter()
        self.peak = 0

    def reached(self, rank: int, step: int, pid: int, failpoint: str) -> None:
        kind, _, shard = failpoint.partition(" ")
        with self.lock:
            done = self.kills.total()
            is_due = done < self.num_kills and step >= self.from_step and rank == done % RANKS
            # A pipeline stage processes every shard, so kill it while some of them are in flight.
            if is_due and kind == FAILPOINTS[done % len(FAILPOINTS)] and (not shard or int(shard) >= rank):
                sizes = dict(re.findall(r"(\w+):\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text()))
                self.peak = max(self.peak, 1024 * (int(sizes["VmHWM"]) - int(sizes["RssFile"])))
                os.kill(pid, signal.SIGKILL)
                self.kills[kind] += 1
                self.from_step = step + (2 if kind == "reduced" else 1)


class FailpointHandler(socketserver.StreamRequestHandler):
    server: Killer

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            for line in self.rfile:
                _, rank, _, step, pid, failpoint = line.decode().strip().split("\t")
                self.server.reached(int(rank), int(step), int(pid), failpoint)
                self.wfile.write(b"1")


@contextlib.contextmanager
def memory_cgroup(number: int) -> Iterator[Path]:
    cgroups = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    parent, limit = (
        (f"/memory{cgroups['memory']}", "memory.limit_in_bytes") if "memory" in cgroups else (cgroups[""], "memory.max")
    )
    folder = Path(f"/sys/fs/cgroup{parent}/muster-{os.getpid()}-{number}")
    folder.mkdir()
    try:
        (folder / limit).write_text(str(LIMIT))
        yield folder
    finally:
        folder.rmdir()


def capped(muster: str, job: list[str], killer: Killer) -> Run:
    with contextlib.ExitStack() as stack:
        state = stack.enter_context(tempfile.TemporaryDirectory())
        env = {**os.environ, "MUSTER_LOG": "error", "MUSTER_RANK_HALT": f"127.0.0.1:{killer.server_address[1]}"}
        groups = [stack.enter_context(memory_cgroup(number)) for number in range(RANKS)]
        cluster = stack.enter_context(Cluster([muster], env, detect_ms=None, timeout_s=None))
        cluster.start_coordinator(Path(state, "c"))
        for number, group in enumerate(groups):
            limited = ["sh", "-c", f'echo $$ > {group}/cgroup.procs && exec "$@"', "sh", muster]
            options = [f"--state={state}/w{number}", "--devices=1", "--threads=1"]
            cluster.start_worker(f"w{number}", *options, muster=limited)
        cluster.run("submit", *job)
        cluster.run("wait", "gpt2", code=None)
        (events,) = Path(state, "c", "events").glob("*.jsonl")
        return Run([json.loads(line) for line in events.read_text().splitlines()])


def main() -> None:
    muster = sys.argv[1]
    num_kills = int(sys.argv[2])
    steps = num_kills + num_kills // len(FAILPOINTS) + 4
    job = gpt(layers=24, heads=8, width=512, context=32, batch=RANKS, shards=RANKS, steps=steps)
    baseline = train([muster], job, 1, threads=2)
    print(f"one rank: {baseline.hashes()}, {baseline.events[-1]['peak_memory_bytes'][0] / 1e6:.0f} MB", flush=True)
    for partition in sys.argv[3:]:
        with Killer(num_kills) as killer:
            threading.Thread(target=killer.serve_forever, daemon=True).start()
            overrides = f"workers.partition={partition} workers.max={RANKS} checkpoint.every_steps={steps // 2}"
            run = capped(muster, job + settings(overrides), killer)
            killer.shutdown()
        end = run.events[-1]
        plans = run.events_of_kind("partition")
        if end["state"] != "completed":
            raise SystemExit(end["reason"])
        planned = max(max(plan["need_bytes"]) for plan in plans)
        peak = max(killer.peak, *end["peak_memory_bytes"])
        names = " or ".join(sorted({plan["name"] for plan in plans}))
        print(f"{names}: {run.hashes()}, {end['steps_run']} of {steps} steps run")
        print(f"  killed at {dict(killer.kills)}; {len(run.events_of_kind('lost'))} ranks lost")
        print(f"  planned {planned / 1e6:.0f} MB, peak {peak / 1e6:.0f} MB: {peak / planned:.2f}", flush=True)
        if run.hashes() != baseline.hashes() or [step["step"] for step in run.events_of_kind("step")] != list(
            range(1, steps + 1)
        ):
            raise SystemExit("steps were lost, or the results are not bitwise identical")


if __name__ == "__main__":
    main()
