"""Three Muster coordinators and a worker, with default settings."""

import json
import sys
from pathlib import Path

from .scheduler import NUM_SLOTS, Scheduler

sys.path.append(str(Path(__file__).resolve().parents[2] / "python/tests"))
from local_cluster import Cluster, private_environment

ADDRESSES = {member: f"127.0.0.1:{4600 + member}" for member in (1, 2, 3)}


class Muster(Scheduler):
    def __init__(self, folder: Path, binary: str) -> None:
        super().__init__(folder)
        self._binary = binary
        self._coordinator_pids: list[int] = []
        self._num_arrays = 0
        # The end of the round's PID namespace stops the daemons.
        self._cluster = Cluster([binary], private_environment(folder), detect_ms=None)

    def start(self) -> None:
        for member in ADDRESSES:
            coordinator = self._cluster.start_member(member, ADDRESSES, self.folder / f"coordinator-{member}")
            self._coordinator_pids.append(coordinator.process.pid)
        self._cluster.start_worker("worker", "--gpus=none", f"--devices={NUM_SLOTS}")
        self.variables = self._cluster.environment

    def leader_pid(self) -> int:
        status = json.loads(self.run(self._binary, "coordinator", "status", "--json"))
        leader: int = status["leader"]
        return self._coordinator_pids[leader - 1]

    def submit(self, script: str) -> None:
        self.run(self._binary, "submit", "--", "sh", "-c", script)

    def submit_array(self, num_jobs: int, script: str) -> None:
        self._num_arrays += 1
        options = ["--name", f"array{self._num_arrays}", "--array", f"0-{num_jobs - 1}"]
        self.run(self._binary, "submit", *options, "--", "sh", "-c", script)

    def list_jobs(self) -> None:
        self.run(self._binary, "ps")

    def wait_for_array(self) -> None:
        self.run(self._binary, "wait", f"array{self._num_arrays}")
