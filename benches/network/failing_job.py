"""A training job on emulated machines that runs freely, and whose programs and machines can fail."""

import json
import os
import select
import shlex
import signal
import socket
import struct
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass, replace
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from benches.report import ReportError

from .cases import DEVICE, Launch, Workload
from .hosts import Site, address
from .job import PROGRAMS, STEP_TIMEOUT_S, variables_for

WORKLOAD = Workload(num_hosts=4, backward_s=0.6)
# A ring all-reduce takes half of the backward passes.
LINK_BYTES_PER_S = WORKLOAD.ring_bytes / (0.5 * WORKLOAD.backward_s)
# All systems give up on a silent machine after this time.
TIMEOUT_S = 3


class System(Enum):
    DEVICE_STATE = "Muster, device state"
    GROUPS = "Muster, a group per host"
    TORCHFT = "torchft"
    TORCHRUN = "torchrun"


@dataclass(frozen=True)
class Setup:
    system: System
    num_shards: int
    has_spare: bool
    workload: Workload = WORKLOAD
    link_bytes_per_s: float = LINK_BYTES_PER_S


class Update(NamedTuple):
    """A step as one process has reported it."""

    time_s: float
    host: int
    pid: int
    step: int
    num_samples: int


class Mark(NamedTuple):
    """A point that a program of Muster has reached: "loop" or "forward"."""

    time_s: float
    host: int
    name: str


class FailingJob:
    """The launchers of all machines. They end with ``stack``. The first machine never fails."""

    def __init__(self, setup: Setup, muster: str, folder: Path, stack: ExitStack) -> None:
        self.updates: list[Update] = []
        self.marks: list[Mark] = []
        self._setup = setup
        self._muster = muster
        self._folder = folder
        self._stack = stack
        self._num_hosts = setup.workload.num_hosts + setup.has_spare
        self.site = Site(self._num_hosts, 0, folder, stack)
        self.site.limit_links(setup.link_bytes_per_s)
        self._listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        self._listener.bind(str(folder / "steps"))
        self._listener.listen()
        self._launchers: dict[int, subprocess.Popen[bytes]] = {}
        for host in range(self._num_hosts):
            self.start_host(host)

    def start_host(self, host: int) -> None:
        home = self._folder / f"node{host}-{time.monotonic_ns()}"
        home.mkdir()
        self.site.set_link(host, is_up=True)
        command = self.site.command_on(host, self._command(host))
        with (self._folder / "log").open("a") as log:
            launcher = subprocess.Popen(
                command, cwd=home, env=self._variables(home), stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self._launchers[host] = self._stack.enter_context(launcher)
        self._stack.callback(launcher.kill)

    def lose_host(self) -> int:
        """Power off a machine that trains, and return its number."""
        host = self._victim().host
        self.site.set_link(host, is_up=False)
        self._launchers[host].kill()
        return host

    def kill_program(self) -> None:
        os.kill(self._victim().pid, signal.SIGKILL)

    def run_until(self, end_s: float) -> None:
        """Collect updates until a time of the monotonic clock."""
        while (remaining_s := end_s - time.monotonic()) > 0:
            if select.select([self._listener], [], [], remaining_s)[0]:
                self._receive()

    def run_steps(self, count: int) -> None:
        """Wait until the job has its full size, and each of its machines has applied this many more steps."""
        deadline_s = time.monotonic() + STEP_TIMEOUT_S
        first = len(self.updates)
        while True:
            hosts = [update.host for update in self.updates[first:]]
            if sum(hosts.count(host) >= count for host in set(hosts)) >= self._setup.workload.num_hosts:
                return
            if time.monotonic() > deadline_s or self._launchers[0].poll() is not None:
                raise self.stopped()
            self.run_until(time.monotonic() + 0.05)

    def _victim(self) -> Update:
        """Return the latest update of the machine that is to fail: the lowest one that trains, except the first."""
        # torchft's spare reports steps too, but it is the highest machine.
        # The newest step may not have been reported by all machines yet.
        newest = self.updates[-1].step
        recent = [it for it in self.updates[-2 * self._num_hosts :] if it.host and it.step >= newest - 1]
        if not recent or time.monotonic() - recent[-1].time_s > 2 * TIMEOUT_S:
            raise self.stopped()
        return min(reversed(recent), key=lambda update: update.host)

    def stopped(self) -> ReportError:
        """Return the error for a job that makes no progress."""
        log = (self._folder / "log").read_text()
        return ReportError(f"{self._setup.system.value} does not train:\n{log[-6000:]}")

    def _receive(self) -> None:
        connection, _ = self._listener.accept()
        with connection:
            # The kernel translates the process id from the machine's namespace.
            pid, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            match json.loads(connection.recv(1024) or "null"):
                case [host, step, num_samples]:
                    self.updates.append(Update(time.monotonic(), host, pid, step, num_samples))
                case [host, name]:
                    self.marks.append(Mark(time.monotonic(), host, name))

    def _command(self, host: int) -> list[str]:
        setup = self._setup
        size = setup.workload.num_hosts
        if setup.system is System.TORCHRUN:
            rendezvous = f"is_host={int(host == 0)},last_call_timeout=1,keep_alive_interval=1"
            return [
                *(sys.executable, "-m", "torch.distributed.run", "--max-restarts=1000", "--monitor-interval=0.1"),
                f"--nnodes={size if setup.has_spare else size - 1}:{size}",
                *("--rdzv-backend=c10d", f"--rdzv-endpoint={address(0)}:29400", f"--local-addr={address(host)}"),
                f"--rdzv-conf={rendezvous},keep_alive_max_attempt={TIMEOUT_S}",
                str(PROGRAMS / "failing_torchrun.py"),
            ]
        if setup.system is System.TORCHFT:
            # A loop restarts a replica sooner than torchrun would.
            script = f"while :; do {shlex.join([sys.executable, str(PROGRAMS / 'failing_torchft.py')])}; done"
            if host == 0:
                # With a join timeout below the step time, each quorum leaves out a healthy replica.
                script = (
                    f"torchft_lighthouse --min_replicas={size if setup.has_spare else 1} --join_timeout_ms=1500 "
                    f"--quorum_tick_ms=10 --heartbeat_timeout_ms={1000 * TIMEOUT_S} & {script}"
                )
            return ["sh", "-c", script]
        return [
            *(self._muster, "run", f"--nnodes={self._num_hosts}", f"--node-rank={host}", f"--master-addr={address(0)}"),
            *(f"--detect-ms={1000 * TIMEOUT_S}", f"--shards={setup.num_shards}", f"--spares={int(setup.has_spare)}"),
            DEVICE if setup.system is System.DEVICE_STATE else "--group-size=1",
            *("--", sys.executable, str(PROGRAMS / "with_muster.py")),
        ]

    def _variables(self, home: Path) -> dict[str, str]:
        setup = self._setup
        workload = replace(setup.workload, group_size=int(setup.system is System.GROUPS))
        variables = variables_for(workload, Launch(num_micro_batches=setup.num_shards // workload.num_ranks), home)
        return {name: value for name, value in variables.items() if not name.lower().endswith("_proxy")} | {
            "STEP_SOCKET": str(self._folder / "steps"),
            "RUNS_FREELY": "1",
            "TIMEOUT_S": str(TIMEOUT_S),
            "CHECKPOINT": str(self._folder / "checkpoint.pt"),
            "TRANSFER_S": str(workload.state_bytes / setup.link_bytes_per_s),
            "HAS_SPARE": "1" if setup.has_spare else "",
            "TORCHFT_LIGHTHOUSE": f"http://{address(0)}:29510",
            # Restarts otherwise find the keys of the previous attempt.
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
        }
