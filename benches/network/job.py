"""A training job on emulated machines. Its processes wait after each step, so that several jobs can take turns."""

import json
import os
import select
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

from benches.report import ReportError
from benches.report.allocator import allocator_variables

from .cases import Launch, Workload
from .hosts import Site, address

PROGRAMS = Path(__file__).with_name("programs")
STEP_TIMEOUT_S = 300
# The first steps allocate memory and get Muster's full checks.
WARM_UP_STEPS = 4


class Step(NamedTuple):
    seconds: float
    # The bytes that the busiest machine has sent.
    num_bytes: int


class Job:
    """The launchers of all machines. They end with ``stack``."""

    def __init__(self, workload: Workload, launch: Launch, muster: str, folder: Path, stack: ExitStack) -> None:
        self.site = Site(workload.num_hosts, workload.latency_ms, folder, stack)
        self._num_ranks = workload.num_ranks - launch.num_missing
        self._log = folder / "log"
        self._listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        self._listener.bind(str(folder / "steps"))
        self._listener.listen()
        self._waiting: list[socket.socket] = []
        self._launchers = []
        log = stack.enter_context(self._log.open("w"))
        for number in range(workload.num_hosts):
            command = self.site.command_on(number, _command(workload, launch, muster, number))
            home = folder / f"node{number}"
            home.mkdir()
            variables = variables_for(workload, launch, home) | {"STEP_SOCKET": str(folder / "steps")}
            launcher = subprocess.Popen(
                command, cwd=home, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
            self._launchers.append(stack.enter_context(launcher))
            stack.callback(launcher.kill)

    def warm_up(self) -> None:
        """Run the first steps without a limit on the links."""
        for _ in range(WARM_UP_STEPS):
            self.step()

    def read_log(self) -> str:
        """Return the output of all launchers."""
        return self._log.read_text()

    def step(self) -> Step:
        """Let all ranks run one step."""
        sent = self.site.bytes_sent()
        start = time.monotonic()
        while self._waiting:
            self._waiting.pop().close()
        while len(self._waiting) < self._num_ranks:
            readable, _, _ = select.select([self._listener], [], [], 1)
            has_ended = any(launcher.poll() is not None for launcher in self._launchers)
            if has_ended or time.monotonic() > start + STEP_TIMEOUT_S:
                raise ReportError(f"a job did not finish its step:\n{self.read_log()[-4000:]}")
            if readable:
                connection, _ = self._listener.accept()
                self._waiting.append(connection)
        seconds = time.monotonic() - start
        return Step(seconds, max(after - before for before, after in zip(sent, self.site.bytes_sent(), strict=True)))


def _command(workload: Workload, launch: Launch, muster: str, number: int) -> list[str]:
    num_ranks = workload.ranks_per_host
    if number + 1 == workload.num_hosts:
        num_ranks -= launch.num_missing
    nodes = [f"--nnodes={workload.num_hosts}", f"--node-rank={number}", f"--nproc-per-node={num_ranks}"]
    nodes.append(f"--master-addr={address(0)}")
    script = "with_torchrun.py" if launch.options is None else "with_muster.py"
    if workload.api == "trainer":
        script = "with_trainer.py"
    if launch.options is None:
        return [sys.executable, "-m", "torch.distributed.run", *nodes, str(PROGRAMS / script)]
    # The ranks of several jobs start at once on the same cores, which delays their heartbeats.
    return [muster, "run", *nodes, "--detect-ms=5000", *launch.options, "--", sys.executable, str(PROGRAMS / script)]


def variables_for(workload: Workload, launch: Launch, home: Path) -> dict[str, str]:
    """Return the environment of a launcher whose files are in ``home``."""
    micro_batch_size = workload.batch_size // workload.num_ranks // launch.num_micro_batches
    settings = asdict(workload) | {
        "num_ranks": workload.num_ranks,
        "num_micro_batches": launch.num_micro_batches,
        "micro_batch_size": micro_batch_size,
    }
    paths = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    variables = {name: value for name, value in os.environ.items() if not name.endswith("_SOCKET_IFNAME")}
    variables |= allocator_variables()
    variables |= {"PYTHONPATH": os.pathsep.join(paths), "WORKLOAD": json.dumps(settings), "OMP_NUM_THREADS": "1"}
    variables |= {"MUSTER_STATE": str(home / "state"), "XDG_CONFIG_HOME": str(home / "config")}
    variables |= {"MUSTER_TOKEN": "only-for-emulated-hosts", "MUSTER_MEASURE_SPLIT": "0", "HF_HUB_OFFLINE": "1"}
    return variables
