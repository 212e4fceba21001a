"""Measure whether an answer costs more on a cluster with a long history than on one with a short one.

python benches/history.py MUSTER [JOBS] [STEPS] [ROUNDS]

One coordinator has JOBS ended jobs and a job of STEPS steps, and another has a hundredth of both. They answer in turns.
A figure is the median CPU time of the client and the coordinator together. Reading that time needs Linux.
"""

import os
import pty
import resource
import subprocess
import sys
import tempfile
import termios
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from subprocess import DEVNULL
from urllib.request import ProxyHandler, build_opener

from report import ROOT
from report.tables import format_header, format_row
from step_profile import cpu_clock

sys.path.append(str(ROOT / "python/tests"))
from local_cluster import Cluster

MAX_ARRAY_JOBS = 1000
# A coordinator finishes its background work in this time.
SETTLING_S = 5
WATCH_S = 10
OPENER = build_opener(ProxyHandler({}))

JOB = """
model = { family = "mlp", hidden = [4] }
data = { source = "data.csv", shape = [2], num_classes = 2 }
train = { global_batch_size = 8, logical_shards = 1 }
optimizer = { kind = "adamw", learning_rate = 0.001 }
"""


@dataclass(frozen=True)
class Load:
    """The cost of something that stays open."""

    cpu_ms_per_s: float
    added_mb: float


class Site:
    """A coordinator and a worker, with all files in one folder."""

    def __init__(self, muster: str, stack: ExitStack) -> None:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._project = root / "project"
        self._project.mkdir()
        environment = os.environ | {"HOME": str(root), "MUSTER_STATE": str(root / "state")}
        cluster = Cluster([muster], environment, self._project, detect_ms=60_000, timeout_s=None)
        self.cluster = stack.enter_context(cluster)
        coordinator = cluster.start_coordinator(root / "data")
        assert coordinator.dashboard is not None
        self._pid = coordinator.process.pid
        self._dashboard = coordinator.dashboard
        cluster.start_worker("worker", "--threads=1")

    def run(self, *arguments: str) -> None:
        self.cluster.run(*arguments, stdout=DEVNULL)

    def get(self, route: str) -> None:
        # A reply that comes too late has still cost its time.
        with suppress(OSError), OPENER.open(self._dashboard + route) as reply:
            reply.read()

    def fill(self, num_jobs: int, num_steps: int) -> None:
        """Add the job `train`, the job `prepare`, and cancelled arrays."""
        (self._project / "data.csv").write_text("".join(f"{row},{row % 7},{row % 2}\n" for row in range(400)))
        (self._project / "job.toml").write_text(JOB)
        self.run("submit", "job.toml", "--set=name=train", f"--set=train.steps={num_steps}")
        self.run("wait", "train")
        self.run("submit", "--name=prepare", "--", "true")
        self.run("wait", "prepare")
        for first in range(0, num_jobs, MAX_ARRAY_JOBS):
            count = min(MAX_ARRAY_JOBS, num_jobs - first)
            self.run("submit", f"--name=array{first}", f"--array=1-{count}", "--hold", "--", "true")
            self.run("cancel", f"array{first}")

    def cpu_ms(self, work: Callable[["Site"], object]) -> float:
        def total_s() -> float:
            usage = resource.getrusage(resource.RUSAGE_CHILDREN)
            return usage.ru_utime + usage.ru_stime + time.clock_gettime(cpu_clock(self._pid))

        before = total_s()
        work(self)
        return 1000 * (total_s() - before)

    def load(self, viewers: Callable[["Site", ExitStack], list[int]]) -> Load:
        """Measure viewers once they have loaded. `viewers` starts them, and returns their processes."""
        before_mb = self._resident_mb()
        with ExitStack() as stack:
            clocks = [cpu_clock(pid) for pid in [self._pid, *viewers(self, stack)]]
            time.sleep(SETTLING_S)
            before_s = sum(map(time.clock_gettime, clocks))
            time.sleep(WATCH_S)
            used_s = sum(map(time.clock_gettime, clocks)) - before_s
            return Load(1000 * used_s / WATCH_S, self._resident_mb() - before_mb)

    @contextmanager
    def page(self, query: str, first_event: str) -> Iterator[None]:
        """Open a page's updates, wait for an event, and then keep reading."""
        is_closed = threading.Event()
        reply = OPENER.open(f"{self._dashboard}/api/updates?{query}")
        next(line for line in reply if line.startswith(f"event: {first_event}".encode()))

        def read() -> None:
            with reply:
                while not is_closed.is_set() and reply.readline():
                    pass

        threading.Thread(target=read, daemon=True).start()
        yield
        is_closed.set()

    def _resident_mb(self) -> float:
        num_pages = int(Path(f"/proc/{self._pid}/statm").read_text().split()[1])
        return num_pages * resource.getpagesize() / 1e6


def ten_dashboards(site: Site, stack: ExitStack) -> list[int]:
    for _ in range(10):
        stack.enter_context(site.page("", "cluster"))
    return []


def forty_job_pages(site: Site, stack: ExitStack) -> list[int]:
    for _ in range(40):
        stack.enter_context(site.page("job=chatty", "lines"))
    return []


def top(site: Site, stack: ExitStack) -> list[int]:
    screen, terminal = pty.openpty()
    termios.tcsetwinsize(terminal, (50, 160))
    command = [*site.cluster.muster, "top"]
    process = subprocess.Popen(
        command, stdin=terminal, stdout=terminal, stderr=DEVNULL, env=site.cluster.environment, start_new_session=True
    )
    reader = subprocess.Popen(["cat"], stdin=screen, stdout=DEVNULL, stderr=DEVNULL)
    stack.callback(reader.kill)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return [process.pid]


def submit_after(site: Site) -> None:
    site.run("submit", f"--name=after{time.monotonic_ns()}", "--hold", "--after=prepare", "--", "true")


def remove_one(site: Site) -> None:
    site.run("submit", "--name=short", "--hold", "--", "true")
    site.run("cancel", "short")
    site.run("rm", "short", "--yes")


def back_up_and_restore(site: Site) -> None:
    with tempfile.TemporaryDirectory() as folder:
        site.run("coordinator", "backup", f"{folder}/backup")
        site.run("coordinator", "restore", f"{folder}/backup", "--data", f"{folder}/data")


def plan_retention(site: Site) -> None:
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as policy:
        print("retention.max_age = '300d'", file=policy, flush=True)
        site.run("policy", "set", policy.name)
        site.run("policy", "dry-run")


WORK: dict[str, Callable[[Site], None]] = {
    "`wait`, long job": lambda site: site.run("wait", "train"),
    "`logs --tail 10`": lambda site: site.run("logs", "train", "--tail=10"),
    "`wait`, short job": lambda site: site.run("wait", "prepare"),
    "`submit --after`": submit_after,
    "`/metrics`": lambda site: site.get("/metrics"),
    "`ps`": lambda site: site.run("ps"),
    "`runs`": lambda site: site.run("runs"),
    "`submit`, `cancel` and `rm`": remove_one,
    "backup and restore": back_up_and_restore,
    "a dry run of retention": plan_retention,
}


def print_export(site: Site) -> None:
    """Time the export of a large model, beside a copy of the exported file."""
    settings = ["name=large", "train.steps=1", "model.hidden=[8192,8192]"]
    site.run("submit", "job.toml", *(f"--set={setting}" for setting in settings))
    site.run("wait", "large")
    with tempfile.TemporaryDirectory() as folder:
        model = Path(folder) / "model.safetensors"
        export_ms = site.cpu_ms(lambda it: it.run("export", "large", str(model)))
        copy_ms = site.cpu_ms(lambda _: subprocess.run(["cp", model, f"{model}.copy"], check=True))
        size_mb = model.stat().st_size / 1e6
    print(f"Exporting a model of {size_mb:.0f} MB takes {export_ms:.0f} ms, and copying its file {copy_ms:.0f} ms.")


def print_row(name: str, small: float, large: float) -> None:
    print(format_row(name, f"{small:.0f}", f"{large:.0f}", f"{large / small:.2f}"), flush=True)


def main(muster: str, num_jobs: int = 10_000, num_steps: int = 300_000, num_rounds: int = 5) -> None:
    with ExitStack() as stack:
        sites = [Site(os.path.abspath(muster), stack) for _ in range(2)]
        for site, divisor in zip(sites, [100, 1], strict=True):
            site.fill(num_jobs // divisor, num_steps // divisor)
        time.sleep(SETTLING_S)
        print(format_header("work", "short history, ms", "long history, ms", "ratio"))
        print_row("first curves", *(it.cpu_ms(lambda it: it.get("/api/jobs/train/curves")) for it in sites))
        for name, work in WORK.items():
            rounds = [[site.cpu_ms(work) for site in sites] for _ in range(num_rounds)]
            print_row(name, *map(median, zip(*rounds, strict=True)))
        dashboards = [site.load(ten_dashboards) for site in sites]
        print_row("ten dashboards, per second", *(load.cpu_ms_per_s for load in dashboards))
        print_row("`top`, per second", *(site.load(top).cpu_ms_per_s for site in sites))
        small = sites[0]
        # A coordinator keeps only the last 16 MiB of a log, so a longer one would cost no more.
        small.run("submit", "--name=chatty", "--", "seq", "--format=%0100.0f", "90000")
        small.run("wait", "chatty")
        print(f"\nTen dashboards add {dashboards[1].added_mb:.0f} MB to the coordinator with the long history.")
        print(f"Forty pages of a job with a full log add {small.load(forty_job_pages).added_mb:.0f} MB.")
        print_export(small)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    main(sys.argv[1], *map(int, sys.argv[2:]))
