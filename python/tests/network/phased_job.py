"""Runs ``phased_loop.py`` on emulated hosts, in each of the ways in which a job can hold its state."""

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from hosts import SiteTest
from launcher import MUSTER, with_default_detect

SOURCE = Path(__file__).with_name("phased_loop.py").read_text()
ENDLESS = 100_000


@dataclass(frozen=True)
class Mode:
    kind: str
    options: tuple[str, ...]
    ranks_per_host: int = 1
    # The variable that moves the gradients to the data network.
    interface_variable: str = "GLOO_SOCKET_IFNAME"


HOST = Mode("loop", ("--shards=3", "--state-location=host"), interface_variable="MUSTER_INTERFACE")
DEVICE = Mode("loop", ("--shards=3", "--state-location=device"))
TRAINER = Mode("trainer", DEVICE.options)
# This group spans two hosts, and each of the next two has a host of its own.
ONE_GROUP = Mode("fsdp", ("--shards=1", "--group-size=2"))
TWO_GROUPS = Mode("fsdp", ("--shards=2", "--group-size=2"), ranks_per_host=2)


class Entry(NamedTuple):
    """A line of the file ``phases``."""

    host: str
    pid: int
    phase: str
    step: int


class Job:
    def __init__(self, site, mode, num_steps, options, variables):
        self.site = site
        self.hosts = site.hosts
        self._mode = mode
        self._options = [*mode.options, f"--nproc={mode.ranks_per_host}", *options]
        self._command = [sys.executable, "main.py", mode.kind, str(num_steps)]
        self._variables = {mode.interface_variable: "eth1", "MUSTER_STATE": str(site.folder / "state"), **variables}

    def launch(self, *hosts, nodes=None):
        """Start launchers with one state directory. The job starts on ``nodes`` hosts, or else on all."""
        # The largest number of ranks must be a multiple of the group size.
        max_nodes = 4 if self._mode == ONE_GROUP else len(self.hosts)
        rendezvous = [
            f"--nnodes={nodes or len(self.hosts)}:{max_nodes}",
            f"--rdzv-endpoint={self.hosts[0].address()}:29400",
            "--rdzv-backend=c10d",
            "--rdzv-id=job",
        ]
        if nodes:
            rendezvous.append("--rdzv-conf=last_call_timeout=5")
        for host in hosts:
            arguments = with_default_detect("run", "--name=job", *rendezvous, *self._options)
            host.start(MUSTER, *arguments, "--", *self._command, **self._variables)

    def show(self):
        return self.hosts[0].call(MUSTER, "show", "job", **self._variables)

    def entries(self, host=None, phase=None):
        lines = (line.split() for line in self.site.read("phases").split("\n")[:-1])
        entries = [Entry(name, int(pid), kind, int(step)) for name, pid, kind, step in lines]
        return [it for it in entries if (host is None or it.host == host.name) and phase in (None, it.phase)]

    def step(self, host=None):
        """Return the newest step that has begun, or -1."""
        return max((entry.step for entry in self.entries(host, "compute")), default=-1)

    def wait_until(self, condition, **limit):
        """Poll until the condition holds. Fails if the first launcher exits before."""
        self.site.wait_until(lambda: condition() or self.hosts[0].process.poll() is not None, **limit)
        assert condition(), self.site.logs()

    def wait_for_step(self, step, hosts, **limit):
        self.wait_until(lambda: all(self.step(host) >= step for host in hosts), **limit)

    def assert_no_step_was_lost(self):
        logs = self.site.logs()
        for text in ("falling back", "stuck in a collective", "so it was killed", "copied to the host"):
            assert text not in logs, logs
        newest = 0
        for entry in self.entries(phase="compute"):
            # A rank that was cut off may have begun the step after the one that the others finish.
            # A single replica group may also repeat one step after it loses the first node.
            assert entry.step >= newest - 1, logs
            newest = max(newest, entry.step)


class JobTest(SiteTest):
    def job(self, mode, *options, num_hosts=3, num_steps=ENDLESS, **variables):
        return Job(self.site(num_hosts, main=SOURCE), mode, num_steps, options, variables)

    def undisturbed_hash(self, mode, num_steps):
        if (mode, num_steps) not in _hashes:
            ranks = "--nproc=2" if mode.kind == "fsdp" else "--nproc=1"
            command = [sys.executable, "main.py", mode.kind, str(num_steps)]
            launcher = self.launch(self.folder(main=SOURCE), *mode.options, ranks, command=command)
            self.assertEqual(launcher.wait(), 0, launcher.read())
            _hashes[mode, num_steps] = (launcher.folder / "hash").read_text()
        return _hashes[mode, num_steps]


_hashes = {}
