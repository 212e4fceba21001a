"""Starts Muster clusters on this machine, for tests and benchmarks. It needs only the standard library."""

import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import Any

TIMEOUT_S = 120
STOP_TIMEOUT_S = 10
POLL_INTERVAL_S = 0.05

# The default heartbeat timeout of tests. A busy machine can stall a process for seconds, which is not a failure.
LONG_DETECT_MS = 10_000
# The heartbeat timeout of tests that wait for it to expire, or for a delay that derives from it.
SHORT_DETECT_MS = 1000

Argument = str | Path


class ClusterError(Exception):
    """A daemon that did not become ready, or a command with an unexpected exit code."""


@dataclass(frozen=True)
class Coordinator:
    process: subprocess.Popen[str]
    address: str
    dashboard: str | None


class Cluster:
    """The daemons and commands of one cluster. Each method that starts a daemon waits until it is ready.

    ``muster`` is the binary, after any command that runs it, such as ``ip netns exec NAME``. Methods accept another
    one, and further environment variables as keywords. ``detect_ms=None`` keeps Muster's own heartbeat timeout.
    ``timeout_s`` limits each call of :meth:`run`.
    """

    def __init__(
        self,
        muster: Sequence[Argument],
        environment: Mapping[str, str],
        cwd: Path | None = None,
        detect_ms: int | None = LONG_DETECT_MS,
        timeout_s: float | None = TIMEOUT_S,
    ) -> None:
        self.muster = muster
        # Starting a coordinator adds MUSTER_COORDINATOR.
        self.environment = dict(environment)
        self.cwd = cwd
        # The newest process of each name.
        self.workers: dict[str, subprocess.Popen[str]] = {}
        self._detect = [] if detect_ms is None else [f"--detect-ms={detect_ms}"]
        self._timeout_s = timeout_s
        self._processes: list[subprocess.Popen[str]] = []
        # In the caller's folder, the logs would become part of a job's code.
        self._logs = tempfile.TemporaryDirectory(prefix="muster-logs-")

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        self.close(print_logs=error_type is not None)

    def close(self, print_logs: bool = True) -> None:
        """Stop all processes, the newest first. pytest shows the logs only if the test has failed."""
        while self._processes:
            _stop(self._processes.pop())
        if print_logs:
            print(self.logs(), file=sys.stderr)
        self._logs.cleanup()

    def kill(self) -> None:
        """Kill all processes and their descendants, so that no job saves a checkpoint first."""
        for process in self._processes:
            _kill_tree(process)

    def up(self, *options: str) -> list[dict[str, Any]]:
        """Start ``muster up``, and return the ``id``, ``addr`` and ``pid`` of each coordinator."""
        members = self._read_ready(self.spawn("up", "--port=0", "--json", *self._detect, *options))["coordinators"]
        self.environment["MUSTER_COORDINATOR"] = ",".join(member["addr"] for member in members)
        return members

    def start_coordinator(self, data: Path, *options: str, listen: str = "127.0.0.1:0") -> Coordinator:
        coordinator = self._start_coordinator("coordinator", data, [f"--listen={listen}", *options], self.muster)
        self.environment["MUSTER_COORDINATOR"] = coordinator.address
        return coordinator

    def start_member(
        self, member: int, addresses: Mapping[int, str], data: Path, *options: str, muster: Sequence[Argument] = ()
    ) -> Coordinator:
        """Start or restart one coordinator of a Raft group. Its log has the name ``coordinator-MEMBER``."""
        self.environment["MUSTER_COORDINATOR"] = ",".join(addresses.values())
        peers = ",".join(f"{number}={address}" for number, address in addresses.items())
        group = [f"--id={member}", f"--peers={peers}"]
        return self._start_coordinator(f"coordinator-{member}", data, [*group, *options], muster)

    def start_worker(
        self, name: str, *options: str, join: str = "", muster: Sequence[Argument] = (), **variables: str
    ) -> subprocess.Popen[str]:
        """Start a worker, and wait until it is connected. ``join`` replaces the coordinators' addresses."""
        arguments = ["worker", f"--join={join or self.environment['MUSTER_COORDINATOR']}", f"--name={name}", *options]
        worker = self._spawn(name, arguments, muster, variables)
        self.workers[name] = worker
        wait_until(lambda: self._is_connected(name) or worker.poll() is not None, self.logs)
        if worker.returncode is not None:
            raise ClusterError(f"the worker {name} exited with code {worker.returncode}\n{self.logs()}")
        return worker

    def spawn(self, *arguments: Argument, **variables: str) -> subprocess.Popen[str]:
        """Start a command in the background. Its standard output is a pipe."""
        return self._spawn(str(arguments[0]), arguments, self.muster, variables)

    def run(self, *arguments: Argument, code: int | None = 0, stdout: int = PIPE, stderr: int = PIPE) -> str:
        """Run a command, check its exit code unless ``code`` is None, and return its standard output."""
        result = subprocess.run(
            [*self.muster, *arguments],
            cwd=self.cwd,
            env=self.environment,
            stdin=DEVNULL,
            stdout=stdout,
            stderr=stderr,
            text=True,
            timeout=self._timeout_s,
        )
        output = result.stdout or ""
        if code is not None and result.returncode != code:
            raise ClusterError(f"{result.args} exited with code {result.returncode}\n{output}{result.stderr or ''}")
        return output

    def log(self, name: str) -> str:
        """Return the standard error of all processes with this name."""
        return Path(self._logs.name, name).read_text(errors="replace")

    def logs(self) -> str:
        names = sorted(os.listdir(self._logs.name))
        return "".join(f"--- {name}\n{self.log(name)}" for name in names)

    def _spawn(
        self, name: str, arguments: Sequence[Argument], muster: Sequence[Argument], variables: Mapping[str, str]
    ) -> subprocess.Popen[str]:
        command = [*(muster or self.muster), *arguments]
        environment = {**self.environment, **variables}
        with Path(self._logs.name, name).open("a") as log:
            process = subprocess.Popen(
                command, cwd=self.cwd, env=environment, stdin=DEVNULL, stdout=PIPE, stderr=log, text=True
            )
        self._processes.append(process)
        return process

    def _start_coordinator(self, name: str, data: Path, options: list[str], muster: Sequence[Argument]) -> Coordinator:
        arguments = ["coordinator", "--ready-json", f"--data={data}", *self._detect, *options]
        process = self._spawn(name, arguments, muster, variables={})
        ready = self._read_ready(process)
        return Coordinator(process, ready["addr"], ready["dashboard"])

    def _read_ready(self, process: subprocess.Popen[str]) -> dict[str, Any]:
        assert process.stdout is not None
        is_readable, _, _ = select.select([process.stdout], [], [], TIMEOUT_S)
        if is_readable and (line := process.stdout.readline()):
            return json.loads(line)
        raise ClusterError(f"{process.args!r} did not become ready\n{self.logs()}")

    def _is_connected(self, worker: str) -> bool:
        # The command fails while a group has no leader.
        nodes = map(json.loads, self.run("nodes", "--json", code=None).splitlines())
        return any(node.get("worker") == worker and node["connected"] for node in nodes)


def private_environment(folder: Path, **variables: str) -> dict[str, str]:
    """Return this process's environment, with Muster's state, cache and configuration in ``folder``."""
    own = {"MUSTER_STATE": f"{folder}/state", "MUSTER_CACHE": f"{folder}/cache", "XDG_CONFIG_HOME": f"{folder}/config"}
    return os.environ | own | variables


def wait_until(condition: Callable[[], object], explain: Callable[[], str] = str, timeout_s: float = TIMEOUT_S) -> None:
    """Poll until the condition holds. ``explain`` returns the details for a timeout's message."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the condition did not hold within {timeout_s} s\n{explain()}")
        time.sleep(POLL_INTERVAL_S)


def process_tree(root: int) -> list[int]:
    """Return the ids of a process and all its descendants."""
    found = [root]
    for pid in found:
        with suppress(OSError):
            for task in os.listdir(f"/proc/{pid}/task"):
                with suppress(OSError):
                    found.extend(map(int, Path(f"/proc/{pid}/task/{task}/children").read_text().split()))
    return found


def _stop(process: subprocess.Popen[str]) -> None:
    # After SIGTERM, a daemon stops its children and removes its control groups.
    process.terminate()
    try:
        process.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        _kill_tree(process)
        process.wait()
    assert process.stdout is not None
    process.stdout.close()


def _kill_tree(process: subprocess.Popen[str]) -> None:
    # The id of a process that has ended may belong to another one by now.
    if process.poll() is None:
        for pid in process_tree(process.pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
