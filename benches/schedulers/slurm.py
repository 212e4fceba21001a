"""One Slurm controller and a node, set up for throughput: no accounting, no backfill and no scheduling delays."""

import os
import socket
from pathlib import Path

from .scheduler import NUM_SLOTS, Scheduler, wait_until

CONFIGURATION = """
ClusterName=benchmark
SlurmctldHost={host}(127.0.0.1)
AuthType=auth/munge
AuthInfo=socket={folder}/munge.socket
SlurmUser=root
StateSaveLocation={folder}/controller
SlurmdSpoolDir={folder}/node
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
SlurmctldDebug=error
SlurmdDebug=error
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
JobCompType=jobcomp/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerType=sched/builtin
SchedulerParameters=batch_sched_delay=0,sched_min_interval=0,sched_interval=1
# The end of an epilog triggers scheduling. Without one, queued jobs start only once per second.
Epilog=/bin/true
SlurmdParameters=config_overrides
NodeName={host} NodeAddr=127.0.0.1 CPUs={num_slots} State=UNKNOWN
PartitionName=all Nodes={host} Default=YES MaxTime=INFINITE State=UP
"""


class Slurm(Scheduler):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._controller_pid = 0
        self._array_id = ""
        self.variables = {"SLURM_CONF": str(folder / "slurm.conf")}

    def start(self) -> None:
        host = socket.gethostname().partition(".")[0]
        configuration = CONFIGURATION.format(host=host, folder=self.folder, num_slots=NUM_SLOTS)
        (self.folder / "slurm.conf").write_text(configuration)
        (self.folder / "node").mkdir()
        self._start_munge()
        self._controller_pid = self.spawn("slurmctld", "slurmctld", "-D")
        self.spawn("slurmd", "slurmd", "-D")
        wait_until(lambda: self.run("sinfo", "--noheader", "--format=%T", check=False) == "idle\n", "Slurm's node")

    def _start_munge(self) -> None:
        key = self.folder / "munge.key"
        key.touch(mode=0o600)
        key.write_bytes(os.urandom(128))
        files = ("socket", "pid-file", "seed-file")
        options = [f"--{name}={self.folder}/munge.{name}" for name in files]
        self.spawn("munged", "munged", "--foreground", "--force", "--num-threads=10", f"--key-file={key}", *options)
        wait_until((self.folder / "munge.socket").exists, "munged")

    def leader_pid(self) -> int:
        return self._controller_pid

    def submit(self, script: str) -> None:
        self.run("sbatch", "--wrap", script)

    def submit_array(self, num_jobs: int, script: str) -> None:
        self._array_id = self.run("sbatch", "--parsable", f"--array=0-{num_jobs - 1}", "--wrap", script).strip()

    def list_jobs(self) -> None:
        self.run("squeue", "--array")

    def wait_for_array(self) -> None:
        # `sbatch --wait` polls at intervals of up to 32 s.
        wait_until(lambda: not self.run("squeue", "--noheader", "--jobs", self._array_id), "the array", interval_s=0.25)
        states = self.run("squeue", "--noheader", "--states=all", "--format=%T", "--jobs", self._array_id)
        if set(states.split()) != {"COMPLETED"}:
            raise SystemExit(f"Slurm's jobs ended as {set(states.split())}")
