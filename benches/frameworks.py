"""Compare the adapters for Accelerate, TRL and Sentence Transformers with the stock classes under torchrun.

PYTHONPATH=python python benches/frameworks.py MUSTER [--workload ...] [--steps N]

Both jobs have two ranks and Muster's allocator settings. They take turns several times per step, so that both see the
same changes in the machine's speed. Between its turns, all processes of a job are suspended, including its launcher,
so no background work goes untimed. The time of a step is the sum of its turns.
"""

import argparse
import os
import select
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from finetuning import descendants
from report.allocator import allocator_variables
from report.tables import Spread, format_header, format_row

SCRIPT = Path(__file__).resolve().with_name("frameworks_script.py")
NUM_RANKS = 2
# The batch size of each rank.
BATCH_SIZES = {"accelerate": 16, "dpo": 2, "sentence-transformers": 32}
# The first steps allocate memory, and are not timed.
WARM_UP_STEPS = 3
TURN_S = 0.25


class Job:
    """A launcher and its descendants, which run only during :meth:`take_turn`."""

    def __init__(self, command: list[str], folder: Path) -> None:
        self.step_s: dict[int, float] = defaultdict(float)
        # For each step, the number of tokens on each rank that has finished it.
        self.tokens: dict[int, list[int]] = defaultdict(list)
        os.mkfifo(folder / "steps")
        self._steps = os.open(folder / "steps", os.O_RDWR)
        self._log = folder / "log"
        paths = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
        variables = os.environ | allocator_variables() | {"PYTHONPATH": os.pathsep.join(paths)}
        variables |= {"MUSTER_STATE": str(folder / "state"), "TMPDIR": str(folder)}
        variables |= {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false", "HF_HUB_DISABLE_TELEMETRY": "1"}
        with self._log.open("w") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log, cwd=folder, env=variables)
        self._pids = [self._process.pid]
        self._signal(signal.SIGSTOP)

    def has_finished(self, step: int) -> bool:
        return len(self.tokens[step]) == NUM_RANKS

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
                    finished, num_tokens = map(int, line.split())
                    self.tokens[finished].append(num_tokens)
        self._signal(signal.SIGSTOP)
        self.step_s[step] += time.monotonic() - start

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


def measure(workload: str, options: argparse.Namespace) -> tuple[list[float], list[float]]:
    """Return the time of each step, for the stock job and for Muster's."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={NUM_RANKS}"]
    # A suspended rank sends no heartbeats.
    muster_run = [options.muster, "run", f"--nproc={NUM_RANKS}", f"--shards={NUM_RANKS}", "--detect-ms=20000"]
    launchers = {"stock": [*torchrun, "--master-addr=127.0.0.1"], "muster": [*muster_run, "--", sys.executable]}
    steps = range(1, WARM_UP_STEPS + options.steps + 1)
    # The jobs are killed before the end of their data.
    arguments = [workload, f"--batch-size={options.batch_size or BATCH_SIZES[workload]}", f"--steps={2 * len(steps)}"]
    arguments += [f"--model={options.model}"] if options.model else []
    with ExitStack() as stack:
        jobs = []
        for system, launcher in launchers.items():
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            jobs.append(stack.enter_context(closing(Job([*launcher, str(SCRIPT), system, *arguments], folder))))
        stock, muster = jobs
        for step in steps:
            while waiting := [job for job in jobs if not job.has_finished(step)]:
                for job in waiting:
                    job.take_turn(step)
            print(f"step {step}: stock {stock.step_s[step]:.3f} s, Muster {muster.step_s[step]:.3f} s", file=sys.stderr)
    timed = steps[WARM_UP_STEPS:]
    if any(sum(stock.tokens[step]) != sum(muster.tokens[step]) for step in timed):
        sys.exit(f"the jobs computed different numbers of tokens: {dict(stock.tokens)} and {dict(muster.tokens)}")
    return [stock.step_s[step] for step in timed], [muster.step_s[step] for step in timed]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("muster", type=os.path.abspath)
    parser.add_argument("--workload", nargs="+", choices=list(BATCH_SIZES), default=list(BATCH_SIZES))
    parser.add_argument("--steps", type=int, default=15, help="the number of timed steps")
    parser.add_argument("--batch-size", type=int, help=f"per rank; default: {BATCH_SIZES}")
    parser.add_argument("--model", help="the name or absolute path of another pretrained model")
    options = parser.parse_args()
    if options.steps < 1:
        parser.error("--steps must be at least 1")
    # Suspended processes would outlive this one.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(format_header("workload", "Muster, s/step", "stock, s/step", "speedup per step", "speedup over all steps"))
    for workload in options.workload:
        stock, muster = measure(workload, options)
        medians = (f"{statistics.median(seconds):.2f}" for seconds in (muster, stock))
        speedups = Spread.of(stock_s / muster_s for stock_s, muster_s in zip(stock, muster, strict=True))
        print(format_row(workload, *medians, speedups, f"{sum(stock) / sum(muster):.2f}"), flush=True)


if __name__ == "__main__":
    main()
