"""Count the connections, messages and file operations of a built-in job's ranks, for docs/internals/scale-counts.md.

python benches/scale_counts.py MUSTER [RANKS...]

A coordinator and workers of eight ranks each train a tiny MLP over TCP. The job starts, takes steps, writes a
checkpoint, replaces a killed rank, and is then resumed from a checkpoint. A proxy counts the gRPC messages between the
workers and the coordinator, and ``ss`` reads the kernel's counters for the links between ranks. ``strace`` logs the
system calls of two workers and their ranks: the first, which has rank 0, and an ordinary one. RANKS is at least 24.
"""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from report import ROOT
from report.tables import format_header, format_row

sys.path.append(str(ROOT / "python/tests"))
from local_cluster import Cluster

JOB_FILE = ROOT / "examples/digits/mlp.toml"
JOB = "digits-mlp"
RANKS_PER_WORKER = 8
STEPS_PER_CHECKPOINT = 20
FIRST_WORKER = "worker-0"
ORDINARY_WORKER = "worker-1"
SYSTEM_CALLS = "%file,fsync,fdatasync,getdents64,flock,connect"

HTTP2_PREFACE_BYTES = 24
HTTP2_HEADER_BYTES = 9
HTTP2_DATA_FRAME = 0
GRPC_PREFIX_BYTES = 5
# The first byte of `FromWorker.heartbeat`. On the other stream, it marks a log line, and this job prints none.
HEARTBEAT_TAG = b"\x12"

Event = dict[str, Any]


@dataclass(frozen=True)
class Phase:
    """A period in which something has happened ``repeats`` times."""

    name: str
    start: float
    end: float
    repeats: int = 1


@dataclass(frozen=True)
class Count:
    """An amount of one measure, at a time since the Unix epoch."""

    time: float
    measure: str
    amount: float = 1


def grpc_messages(source: socket.socket, target: socket.socket, preface_bytes: int) -> Iterator[bytes]:
    """Forward one direction of an HTTP/2 connection, and yield its gRPC messages."""
    streams: defaultdict[bytes, bytearray] = defaultdict(bytearray)
    with suppress(OSError), source.makefile("rb") as reader:
        target.sendall(reader.read(preface_bytes))
        while len(header := reader.read(HTTP2_HEADER_BYTES)) == HTTP2_HEADER_BYTES:
            payload = reader.read(int.from_bytes(header[:3], "big"))
            target.sendall(header + payload)
            if header[3] != HTTP2_DATA_FRAME:
                continue
            pending = streams[header[5:]]
            pending += payload
            while len(pending) >= (end := GRPC_PREFIX_BYTES + int.from_bytes(pending[1:GRPC_PREFIX_BYTES], "big")):
                yield bytes(pending[GRPC_PREFIX_BYTES:end])
                del pending[:end]
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


class Proxy:
    """Counts the messages between the workers and a coordinator, apart from heartbeats."""

    def __init__(self, coordinator: str) -> None:
        host, port = coordinator.split(":")
        self.coordinator = (host, int(port))
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.counts: list[Count] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            worker, _ = self.listener.accept()
            coordinator = socket.create_connection(self.coordinator)
            for connection in (worker, coordinator):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            reports = grpc_messages(worker, coordinator, preface_bytes=HTTP2_PREFACE_BYTES)
            reports = (message for message in reports if not message.startswith(HEARTBEAT_TAG))
            directives = grpc_messages(coordinator, worker, preface_bytes=0)
            for arguments in (("reports", reports), ("directives", directives)):
                threading.Thread(target=self._count, args=arguments, daemon=True).start()

    def _count(self, name: str, messages: Iterator[bytes]) -> None:
        for message in messages:
            now = time.time()
            self.counts += [Count(now, name), Count(now, f"bytes of {name}", len(message))]


class CountedCluster:
    """A coordinator and its workers, with all files in one folder."""

    def __init__(self, muster: str, root: Path, stack: ExitStack) -> None:
        self.root = root
        environment = {"PATH": os.environ["PATH"], "HOME": str(root), "MUSTER_SHARED_MEMORY": "off"}
        # All ranks share this machine's cores, and one of them is suspended for a while.
        self.daemons = stack.enter_context(Cluster([muster], environment, detect_ms=60_000, timeout_s=None))
        options = [f"--checkpoints={root}/checkpoints", "--dashboard=none"]
        self.proxy = Proxy(self.daemons.start_coordinator(root / "coordinator", *options).address)
        self.events: list[Event] = []
        self.event_lines: Iterator[str] | None = None

    def add_worker(self, name: str) -> None:
        strace = ["strace", "-Dfyqq", "-ttt", "--seccomp-bpf", f"--trace={SYSTEM_CALLS}", f"-o{self.root}/{name}.trace"]
        options = [f"--state={self.root}/{name}", f"--devices={RANKS_PER_WORKER}", "--threads=1"]
        prefix = strace if name in (FIRST_WORKER, ORDINARY_WORKER) else []
        # The ranks must leave CPU time for the coordinator and the proxy.
        muster = ["nice", "-n19", *prefix, *self.daemons.muster]
        self.daemons.start_worker(name, *options, join=self.proxy.address, muster=muster)

    def submit(self, num_ranks: int) -> None:
        sizes = ("train.logical_shards", "train.global_batch_size", "workers.min", "workers.max")
        settings = [f"{key}={num_ranks}" for key in sizes]
        settings += ["model.hidden=[8]", "train.steps=1000000", "train.evaluate_every_steps=1000000"]
        settings.append(f"checkpoint.every_steps={STEPS_PER_CHECKPOINT}")
        self.daemons.run("submit", str(JOB_FILE), *(f"--set={setting}" for setting in settings))

    def wait_for(self, kind: str, is_match: Callable[[Event], bool] = lambda _: True) -> Event:
        """Return the job's next matching event."""
        if self.event_lines is None:
            self.event_lines = self.daemons.spawn("logs", JOB, "--events", "--follow").stdout
        assert self.event_lines is not None
        for line in self.event_lines:
            event = json.loads(line)
            self.events.append(event)
            if event["event"] == kind and is_match(event):
                return event
            if event["event"] == "finished":
                break
        sys.exit(f"no {kind} event after {self.events[-1:]}")

    def step_time(self, step: int) -> float:
        return self.wait_for("step", lambda event: event["step"] >= step)["time"]

    def system_calls(self, worker: str) -> Iterator[Count]:
        """Yield a worker's connection attempts and its operations on files, apart from the kernel's own files."""
        trace = (self.root / f"{worker}.trace").read_text()
        for when, call, arguments in re.findall(r"^\d+ +([\d.]+) (\w+)\((.*)", trace, re.MULTILINE):
            if call == "connect":
                yield Count(float(when), "connections opened")
            elif f"{self.root}/checkpoints" in arguments:
                yield Count(float(when), "checkpoint file operations")
            elif not re.search(r'["<]/(proc|sys|dev)\b', arguments):
                yield Count(float(when), "other file operations")

    def counts(self, num_ranks: int) -> list[Count]:
        """Return the counts of the average rank, and the totals of the first worker."""
        counts = [replace(count, amount=count.amount / num_ranks) for count in self.proxy.counts]
        for count in self.system_calls(ORDINARY_WORKER):
            # Of two linked ranks, the lower one dials, so no worker is typical.
            if count.measure != "connections opened":
                counts.append(replace(count, amount=1 / RANKS_PER_WORKER))
        for count in self.system_calls(FIRST_WORKER):
            if count.measure != "other file operations":
                counts.append(replace(count, measure=f"{count.measure}, whole first worker"))
        return counts


def read_links(pids: set[int]) -> tuple[Counter[int], Counter[int]]:
    """Return the number of links from each process to the others, and the bytes that it has sent on them."""
    listing = subprocess.run(["ss", "-tinpHO", "state", "established"], check=True, capture_output=True, text=True)
    sockets = re.findall(r"^\d+ +\d+ +(\S+) +(\S+) +users:.*?pid=(\d+)(.*)", listing.stdout, re.MULTILINE)
    sockets = [(own, peer, int(pid), details) for own, peer, pid, details in sockets if int(pid) in pids]
    ends = {(own, peer) for own, peer, _, _ in sockets}
    num_links: Counter[int] = Counter()
    sent_bytes: Counter[int] = Counter()
    for own, peer, pid, details in sockets:
        if (peer, own) in ends:
            num_links[pid] += 1
            sent_bytes[pid] += sum(map(int, re.findall(r"bytes_acked:(\d+)", details)))
    return num_links, sent_bytes


def measure(cluster: CountedCluster, num_ranks: int) -> dict[tuple[str, str], float]:
    """Return the counts per rank, by phase and measure."""
    for index in range(-(-num_ranks // RANKS_PER_WORKER)):
        cluster.add_worker(f"worker-{index}")
    submitted = time.time()
    cluster.submit(num_ranks)
    phases = [Phase("start", submitted, cluster.step_time(1))]
    last_quiet_step = STEPS_PER_CHECKPOINT - 1
    phases.append(Phase("step", cluster.step_time(3), cluster.step_time(last_quiet_step), repeats=last_quiet_step - 3))
    committed = cluster.wait_for("checkpoint")["time"]
    cluster.wait_for("step", lambda event: event["time"] > committed)
    phases.append(Phase("checkpoint", phases[-1].end, cluster.wait_for("step")["time"]))

    # No step completes without a rank, so the counters stand still while they are read.
    pids = {event["rank"]: event["pid"] for event in cluster.events if event["event"] == "rank"}
    # The victim is not traced, because strace may exit when a suspended process is killed.
    victim = pids[num_ranks - 1]
    os.kill(victim, signal.SIGSTOP)
    try:
        num_links, sent_bytes = read_links(set(pids.values()))
    finally:
        killed = time.time()
        os.kill(victim, signal.SIGKILL)
    world = cluster.wait_for("generation")
    recovered = cluster.wait_for("step", lambda event: event["generation"] == world["generation"])
    phases.append(Phase("recovery", killed, recovered["time"]))

    cluster.daemons.run("cancel", JOB)
    cluster.wait_for("finished")
    resubmitted = time.time()
    cluster.submit(num_ranks)
    phases.append(Phase("resume", resubmitted, cluster.wait_for("step")["time"]))
    cluster.daemons.run("cancel", JOB)
    cluster.wait_for("finished")

    result: defaultdict[tuple[str, str], float] = defaultdict(float)
    counts = cluster.counts(num_ranks)
    for phase in phases:
        for count in counts:
            if phase.start <= count.time < phase.end:
                result[phase.name, count.measure] += count.amount / phase.repeats
    result["step", "links to other ranks"] = num_links.total() / num_ranks
    result["step", "links to other ranks, maximum"] = max(num_links.values())
    result["step", "bytes to other ranks"] = sent_bytes.total() / world["from_step"] / num_ranks
    result["step", "bytes to other ranks, maximum"] = max(sent_bytes.values()) / world["from_step"]
    return result


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    # Ending the daemons takes the same path as after Ctrl-C.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    muster = str(Path(sys.argv[1]).resolve())
    sizes = [int(size) for size in sys.argv[2:]] or [64, 256, 1024]
    if min(sizes) < 3 * RANKS_PER_WORKER:
        sys.exit(__doc__)
    results = []
    for num_ranks in sizes:
        with tempfile.TemporaryDirectory() as root, ExitStack() as stack:
            results.append(measure(CountedCluster(muster, Path(root), stack), num_ranks))
    print(format_header("phase", "per rank", *(f"{size:,} ranks" for size in sizes)))
    phases = list(dict.fromkeys(phase for phase, _ in results[0]))
    for key in sorted(set().union(*results), key=lambda key: (phases.index(key[0]), key[1])):
        print(format_row(*key, *(f"{float(f'{result.get(key, 0):.2g}'):,.10g}" for result in results)))


if __name__ == "__main__":
    main()
