"""Runs a job of each kind, and counts its start, a step, and the replacement of a killed rank.

The programs stop after a step until this process allows the next, so that it can read the counters in between. A figure
is the job's total divided by its ranks. Ranks use TCP, as they would on several machines.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from benches.report.tables import format_header, format_row

from .sockets import Connection, connections, rank_of

ROOT = Path(__file__).resolve().parents[2]
KINDS = {
    "host": ["--state-location=host"],
    "device": ["--state-location=device"],
    "groups": ["--group-size=2"],
    "script": ["--torchrun", "--max-restarts=1"],
}
COUNTS = (
    "packets to stores",
    "bytes with stores",
    "bytes among ranks",
    "bytes between program and rank",
    "shared files that the program opens",
    # Each of these also opens one file for every other machine.
    "listings of the input record",
)
NUM_FIRST_STEPS = 2
NUM_STEPS = 20
STEP_INTERVAL_S = 2
TIMEOUT_S = 600


def variables(folder: str) -> dict[str, str]:
    """Return the environment of a job that keeps all of its files in ``folder``."""
    own = {"MUSTER_STATE": f"{folder}/state", "MUSTER_SHARED_MEMORY": "off", "GLOO_SOCKET_IFNAME": "lo"}
    return {**os.environ, **own, "OMP_NUM_THREADS": "1", "PYTHONPATH": f"{ROOT}/python:{ROOT}"}


class Job:
    """A job of ``programs/counted.py``, which keeps its reports in ``control``."""

    def __init__(self, muster: str, kind: str, size: int, folder: Path) -> None:
        self.size = size
        self.step = 0
        self._control = folder / "control"
        self._shared = folder / "shared"
        self._control.mkdir()
        self._shared.mkdir()
        # The last counters of each connection, including those that have been closed since.
        self._seen: dict[tuple[str, str, str], Connection] = {}
        self.num_connections: Counter[str] = Counter()
        shards = [] if kind == "script" else [f"--shards={size // 2 if kind == 'groups' else size}"]
        tracer = ["strace", "-DfqqY", "--seccomp-bpf", "--trace=openat", "-o", str(self._control / "trace")]
        launcher = [muster, "run", f"--nproc={size}", "--detect-ms=20000", *shards, *KINDS[kind], "--"]
        script = [sys.executable, str(Path(__file__).parent / "programs/counted.py"), kind, str(self._control)]
        with open(self._control / "log", "w") as log:
            command = [*tracer, *launcher, *script]
            environment = variables(str(self._shared))
            self.process = subprocess.Popen(command, cwd=self._shared, env=environment, stdout=log, stderr=log)

    def reports(self) -> dict[int, dict[str, int]]:
        """Return the last report of each program that has reached its loop, by its process id."""
        return {int(path.stem): json.loads(path.read_text()) for path in self._control.glob("*.json")}

    def programs(self) -> list[int]:
        """Return the programs that have completed the last step."""
        return [pid for pid, report in self.reports().items() if report["step"] == self.step]

    def advance(self, num_steps: int, num_programs: int) -> None:
        """Allow more steps, and wait until some programs have completed them."""
        for _ in range(num_steps):
            (self._control / f"continue-{self.step}").touch()
            self.step += 1
        self.wait(lambda: len(self.programs()) >= num_programs)

    def wait(self, is_done: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not is_done():
            if self.process.poll() is not None or time.monotonic() > deadline:
                sys.exit((self._control / "log").read_text())
            time.sleep(0.02)

    def totals(self) -> list[int]:
        """Return the job's ``COUNTS`` so far."""
        programs = self.programs()
        ranks = set(map(rank_of, programs))
        current = connections({*programs, *ranks})
        owners = {connection.local: connection.pid for connection in current}
        self.num_connections.clear()
        for connection in current:
            is_to_rank = owners.get(connection.peer) in ranks
            if connection.pid in programs:
                purpose = "store" if is_to_rank else "programs"
            else:
                purpose = "ranks" if is_to_rank else "other"
            self._seen[purpose, connection.local, connection.peer] = connection
            self.num_connections[purpose] += 1
        to_stores = [each for (purpose, _, _), each in self._seen.items() if purpose == "store"]
        trace = (self._control / "trace").read_text(errors="replace").splitlines()
        opened = [line for line in trace if "<python" in line and f'"{self._shared}/' in line]
        return [
            sum(each.num_packets_sent for each in to_stores),
            sum(each.num_bytes for each in to_stores),
            sum(each.num_bytes for (purpose, _, _), each in self._seen.items() if purpose == "ranks"),
            sum(report["num_bytes"] for report in self.reports().values()),
            len(opened),
            sum("/inputs/" in line and "O_DIRECTORY" in line for line in opened),
        ]


def count(job: Job) -> dict[str, list[float]]:
    """Return the job's ``COUNTS`` for each phase."""
    job.advance(NUM_FIRST_STEPS, job.size)
    started = job.totals()
    job.advance(NUM_STEPS, job.size)
    trained = job.totals()
    per_step = [(after - before) / NUM_STEPS for before, after in zip(started, trained, strict=True)]
    os.kill(rank_of(max(job.programs())), signal.SIGKILL)
    # Surviving groups go on, and the new programs can join them only between two steps.
    job.advance(1, num_programs=1)
    while len(job.programs()) < job.size:
        job.advance(1, num_programs=1)
        time.sleep(STEP_INTERVAL_S)
    num_steps = job.step - NUM_FIRST_STEPS - NUM_STEPS
    changes = zip(trained, job.totals(), per_step, strict=True)
    return {
        "start": [max(0, total - NUM_FIRST_STEPS * step) for total, step in zip(started, per_step, strict=True)],
        "step": per_step,
        "recovery": [max(0, after - before - num_steps * step) for before, after, step in changes],
    }


def main(muster: str, sizes: list[int]) -> None:
    print(format_header("kind", "ranks", "connections: ranks, programs, stores", "phase", *COUNTS), flush=True)
    for kind in KINDS:
        for size in sizes:
            with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
                job = Job(muster, kind, size, Path(folder))
                try:
                    phases = count(job)
                finally:
                    job.process.kill()
                    job.process.wait()
            linked = ", ".join(f"{job.num_connections[name] / size:g}" for name in ("ranks", "programs", "store"))
            for phase, totals in phases.items():
                print(format_row(kind, size, linked, phase, *(f"{each / size:,.0f}" for each in totals)), flush=True)
