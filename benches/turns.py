"""Runs jobs in turns, so that all see the same changes in the machine's speed.

A turn ends with a step, or after `TURN_S`. Between its turns, all processes of a job are suspended, including its
launcher, so no background work goes untimed. The time of a step is the sum of its turns. Every job has Muster's
allocator settings, and its script calls `step_reports.report_steps`.
"""

import os
import re
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from report.allocator import allocator_variables
from report.tables import Spread
from step_profile import cpu_clock

NUM_RANKS = 2
# The first steps allocate memory and get Muster's full checks. They are not timed.
WARM_UP_STEPS = 5
TURN_S = 0.25

TORCHRUN = (sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={NUM_RANKS}", "--master-addr=127.0.0.1")
# The columns that `comparison` fills.
COLUMNS = ("Muster, ms", "DDP, ms", "speedup")


class Job:
    """A launcher and its descendants, which run only during :meth:`take_turn`."""

    def __init__(self, command: list[str], folder: Path, num_ranks: int) -> None:
        self._num_ranks = num_ranks
        self.step_s: dict[int, float] = defaultdict(float)
        # The CPU time of all processes from the launch to the end of each step.
        self.cpu_s: dict[int, float] = {}
        # For each step, the number of input values on each rank that has finished it.
        self.inputs: dict[int, list[int]] = defaultdict(list)
        os.mkfifo(folder / "steps")
        self._steps = os.open(folder / "steps", os.O_RDWR)
        self.folder = folder
        self._log = folder / "log"
        paths = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
        variables = os.environ | allocator_variables() | {"PYTHONPATH": os.pathsep.join(paths)}
        variables |= {"MUSTER_STATE": str(folder / "state"), "TMPDIR": str(folder)}
        variables |= {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false", "HF_HUB_DISABLE_TELEMETRY": "1"}
        # A trainer measures split batches in its first step, which is not timed.
        variables |= {"MUSTER_MEASURE_SPLIT": "0"}
        with self._log.open("w") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log, cwd=folder, env=variables)
        self._pids = [self._process.pid]
        self._signal(signal.SIGSTOP)

    def times(self) -> list[float]:
        """Return the seconds of each step after the warm-up."""
        return [seconds for step, seconds in self.step_s.items() if step > WARM_UP_STEPS]

    def has_finished(self, step: int) -> bool:
        return len(self.inputs[step]) == self._num_ranks

    def take_turn(self, step: int) -> None:
        """Run until the turn is over, or all ranks have finished the step."""
        if self._process.poll() is not None:
            sys.exit(f"the job ended before step {step}:\n{self._log.read_text()}")
        self._pids = descendants(self._process.pid)
        start = time.monotonic()
        self._signal(signal.SIGCONT)
        while not self.has_finished(step) and (left_s := start + TURN_S - time.monotonic()) > 0:
            if select.select([self._steps], [], [], left_s)[0]:
                for line in os.read(self._steps, 1 << 16).splitlines():
                    finished, num_inputs = map(int, line.split())
                    self.inputs[finished].append(num_inputs)
        self._signal(signal.SIGSTOP)
        self.step_s[step] += time.monotonic() - start
        self.cpu_s[step] = sum(map(cpu_seconds, self._pids))

    def close(self) -> None:
        if self._process.poll() is None:
            self._pids = descendants(self._process.pid)
            self._signal(signal.SIGKILL)
            self._process.wait()
        os.close(self._steps)

    def _signal(self, number: int) -> None:
        for pid in self._pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def muster_run(muster: str, num_shards: int = NUM_RANKS) -> list[str]:
    """Return the counterpart of `TORCHRUN`."""
    # A suspended rank sends no heartbeats.
    options = [f"--nproc={NUM_RANKS}", f"--shards={num_shards}", "--detect-ms=20000"]
    return [muster, "run", *options, "--", sys.executable]


@contextmanager
def run_in_turns(
    commands: Sequence[list[str]], num_timed_steps: int, num_ranks: int = NUM_RANKS
) -> Iterator[list[Job]]:
    """Run the steps of all commands, and give their suspended jobs. Each must have data for further steps."""
    # Suspended processes would outlive this one.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as stack:
        jobs = []
        for command in commands:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            jobs.append(stack.enter_context(closing(Job(command, folder, num_ranks))))
        for step in range(1, WARM_UP_STEPS + num_timed_steps + 1):
            while waiting := [job for job in jobs if not job.has_finished(step)]:
                for job in waiting:
                    job.take_turn(step)
            print(f"step {step}:", *(f"{job.step_s[step]:.3f} s" for job in jobs), file=sys.stderr)
            totals = [sum(job.inputs[step]) for job in jobs]
            if step > WARM_UP_STEPS and len(set(totals)) > 1:
                sys.exit(f"the jobs computed different numbers of inputs in step {step}: {totals}")
        yield jobs


def comparison(muster: Job, stock: Job, updates_per_step: int = 1) -> list[str]:
    """Return the cells of `COLUMNS`."""
    means_ms = (1e3 * statistics.fmean(job.times()) / updates_per_step for job in (muster, stock))
    return [*(f"{mean:.1f}" for mean in means_ms), str(Spread.of_ratio(stock.times(), muster.times()))]


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process, or 0 if it has exited."""
    with suppress(OSError):
        return time.clock_gettime(cpu_clock(pid))
    return 0.0


def host_bytes(root: int) -> int:
    """Return the proportional set size of a process and its descendants."""
    total = 0
    for pid in descendants(root):
        with suppress(OSError):
            sizes = re.findall(r"^Pss: +(\d+) kB", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.MULTILINE)
            total += 1024 * sum(map(int, sizes))
    return total


def descendants(root: int) -> list[int]:
    """Return a process and all processes below it."""
    found = [root]
    for pid in found:
        # The process, or one of its threads, may have exited.
        with suppress(OSError):
            for thread in os.listdir(f"/proc/{pid}/task"):
                with suppress(OSError):
                    found += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_text().split())
    return found
