"""Runs real Slurm daemons on emulated hosts. The first host is the controller, and the others are its nodes.

This needs the Debian packages ``slurmctld``, ``slurmd``, ``slurm-client`` and ``munge``. Either install them, or unpack
them with their dependencies into the folder ``SLURM_ROOT``.
"""

import os
import re
import shutil
import sys

from launcher import MUSTER

ROOT = os.environ.get("SLURM_ROOT")
IS_AVAILABLE = bool(ROOT or shutil.which("slurmctld"))

# `cred_expire` is also the delay after a requeue.
CONFIGURATION = """
ClusterName=test
SlurmctldHost=node0
AuthInfo=socket={folder}/munge.socket,cred_expire=10
SlurmUser=root
StateSaveLocation={folder}/controller
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/controller.pid
SlurmdPidFile={folder}/%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
KillWait=10
NodeName=node[1-{num_nodes}] CPUs=1
PartitionName=all Nodes=ALL Default=YES State=UP
"""


class Slurm:
    """A Slurm cluster with one job."""

    def __init__(self, site):
        self.site = site
        self.job = None
        head, *nodes = site.hosts
        folder = site.folder / ".slurm"
        folder.mkdir()
        files = {
            "slurm.conf": CONFIGURATION.format(folder=folder, num_nodes=len(nodes)),
            "hosts": "127.0.0.1 localhost\n" + "".join(f"{host.address()} {host.name}\n" for host in site.hosts),
            # The hosts have no control groups, so Slurm cannot detect their version.
            "cgroup.conf": "CgroupPlugin=cgroup/v1\n",
            "munge.key": os.urandom(64).hex(),
            "python": f'#!/bin/sh\nexec {sys.executable} "$@"\n',
            "muster": f'#!/bin/sh\nshift; exec {MUSTER} run --detect-ms=5000 "$@"\n',
        }
        for name, text in files.items():
            (folder / name).write_text(text)
            (folder / name).chmod(0o700)
        # Each command on a host has its own mount namespace.
        setup = [
            f"mount --bind {folder}/hosts /etc/hosts",
            f"export SLURM_CONF={folder}/slurm.conf PATH={folder}:$PATH",
        ]
        if ROOT:
            setup.append(f"mount -t overlay overlay -o lowerdir={ROOT}/usr:/usr /usr")
        self._prefix = ("sh", "-c", " && ".join([*setup, 'exec "$@"']), "sh")
        munge_files = [f"--{name}-file={folder}/munge.{name}" for name in ("key", "pid", "seed")]
        head.start(*self._prefix, "munged", "-F", "-f", f"--socket={folder}/munge.socket", *munge_files)
        site.wait_until((folder / "munge.socket").exists)
        head.start(*self._prefix, "slurmctld", "-D")
        for node in nodes:
            (folder / f"spool-{node.name}").mkdir()
            node.start(*self._prefix, "slurmd", "-D")

    def call(self, *command):
        return self.site.hosts[0].call(*self._prefix, *command).strip()

    def submit(self, script, *options):
        """Submit a batch script, whose output goes to the controller's log."""
        (self.site.folder / "job.sh").write_text(script)
        self.job = self.call("sbatch", "--parsable", "--output=node0.log", *options, "job.sh")

    def field(self, name):
        return re.search(rf"\s{name}=(\S*)", self.call("scontrol", "show", "job", self.job))[1]

    def wait_for(self, name, value):
        self.site.wait_until(lambda: self.field(name) == str(value))

    def nodes(self):
        names = self.call("scontrol", "show", "hostnames", self.field("NodeList")).split()
        return [host for host in self.site.hosts if host.name in names]

    def fail(self, node):
        """Power off a node, and mark it as down, as Slurm does after SlurmdTimeout."""
        node.power_off()
        self.call("scontrol", "update", f"NodeName={node.name}", "State=DOWN", "Reason=silent")
