"""Three Muster coordinators and a worker, with default settings."""

import json
from pathlib import Path

from .scheduler import NUM_SLOTS, Scheduler, wait_until

ADDRESSES = {member: f"127.0.0.1:{4600 + member}" for member in (1, 2, 3)}


class Muster(Scheduler):
    def __init__(self, folder: Path, binary: str) -> None:
        super().__init__(folder)
        self._binary = binary
        self._coordinator_pids: list[int] = []
        self._num_arrays = 0
        self.variables = {
            "MUSTER_COORDINATOR": ",".join(ADDRESSES.values()),
            "MUSTER_STATE": str(folder / "state"),
            "MUSTER_CACHE": str(folder / "cache"),
            "XDG_CONFIG_HOME": str(folder / "config"),
        }

    def start(self) -> None:
        peers = ",".join(f"{member}={address}" for member, address in ADDRESSES.items())
        for member in ADDRESSES:
            name = f"coordinator-{member}"
            options = ["--data", str(self.folder / name), "--id", str(member), "--peers", peers]
            self._coordinator_pids.append(self.spawn(name, self._binary, "coordinator", *options))
        options = ["--join", self.variables["MUSTER_COORDINATOR"], "--gpus", "none", "--devices", str(NUM_SLOTS)]
        self.spawn("worker", self._binary, "worker", *options)
        wait_until(lambda: " connected " in self.run(self._binary, "nodes", check=False), "Muster's worker")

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
