"""Emulates hosts as network namespaces, which needs root. All hosts see the test's folder.

Each host has two networks: ``eth0`` (MANAGEMENT), on which the launchers meet, and ``eth1`` (DATA), which is used only
if ``GLOO_SOCKET_IFNAME`` or ``MUSTER_INTERFACE`` names it.
"""

import itertools
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from launcher import MUSTER, LauncherTest, with_default_detect
from local_cluster import wait_until

MANAGEMENT = 0
DATA = 1
TIMEOUT_S = 240

_site_numbers = itertools.count()


def run(command):
    return subprocess.run(command.split(), check=True, capture_output=True, text=True).stdout


class Host:
    """The machine ``nodeN``, with a port on each of the site's switches."""

    def __init__(self, site, number):
        self.site = site
        self.number = number
        self.name = f"node{number}"
        self.namespace = site.add_namespace(self.name)
        # The newest process from `start`.
        self.process = None
        for network in (MANAGEMENT, DATA):
            port = f"{self._port(network)} up mtu 9000 master switch{network}"
            run(f"ip -n {site.switches} link add {port} type veth peer eth{network} mtu 9000 netns {self.namespace}")
            run(f"ip -n {self.namespace} address add {self.address(network)}/24 dev eth{network}")
            run(f"ip -n {self.namespace} link set eth{network} up")

    def address(self, network=MANAGEMENT):
        return f"10.4{network}.0.{10 + self.number}"

    def call(self, *command, **variables):
        """Run a command on this host, and return its output."""
        process = self._spawn(command, variables, subprocess.PIPE)
        output, _ = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == 0, output
        return output

    def start(self, *command, **variables):
        """Start a command on this host, and append its output to the host's log."""
        with open(self.site.folder / f"{self.name}.log", "a") as log:
            self.process = self._spawn(command, variables, log)
        return self.process

    def launch(self, *options, command=(sys.executable, "main.py"), **variables):
        """Start this host's launcher of the job ``job``."""
        first = self.site.hosts[0].address()
        nodes = [f"--nnodes={len(self.site.hosts)}", f"--node-rank={self.number}", f"--master-addr={first}"]
        return self.start(
            MUSTER, *with_default_detect("run", "--name=job", *nodes, *options), "--", *command, **variables
        )

    def log(self):
        return self.site.read(f"{self.name}.log")

    def wait(self, timeout_s=TIMEOUT_S):
        """Return the exit code of the newest process."""
        self.site.wait_until(lambda: self.process.poll() is not None, timeout_s)
        return self.process.returncode

    def disconnect(self, *networks):
        """Drop all packets to and from this host, on the given networks or on both."""
        for network in networks or (MANAGEMENT, DATA):
            run(f"ip -n {self.site.switches} link set {self._port(network)} down")

    def reconnect(self):
        for network in (MANAGEMENT, DATA):
            run(f"ip -n {self.site.switches} link set {self._port(network)} up mtu 9000")

    def drop_jumbo_frames(self, network):
        # A virtual link ignores the MTU of packets that are still to be segmented.
        run(f"ip -n {self.namespace} link set eth{network} gso_max_segs 1")
        run(f"ip -n {self.site.switches} link set {self._port(network)} mtu 1500 gso_max_segs 1")

    def limit_rate(self, network, mbit):
        """Limit both directions of a link."""
        # Real gradients exceed a socket's buffer, so that a killed sender leaves half of a message.
        self.call("sh", "-c", "echo 4096 65536 262144 > /proc/sys/net/ipv4/tcp_wmem")
        queue = f"root tbf rate {mbit}mbit burst 32kb limit 4mb"
        run(f"tc -n {self.site.switches} qdisc replace dev {self._port(network)} {queue}")
        run(f"tc -n {self.namespace} qdisc replace dev eth{network} {queue}")

    def bytes_sent(self, network):
        return int(run(f"ip netns exec {self.namespace} cat /sys/class/net/eth{network}/statistics/tx_bytes"))

    def worker_name(self):
        """Return the name of this host's worker, which depends on the order in which the hosts have joined."""
        pids = ",".join(run(f"ip netns pids {self.namespace}").split())
        return re.search(r" worker .*--name[ =](\S+)", run(f"ps -ww -o args= -p {pids}"))[1]

    def power_off(self):
        """Kill all processes. The peers see no closed connections."""
        self.disconnect()
        _kill_processes(self.namespace)

    def _port(self, network):
        return f"port{network}{self.number}"

    def _spawn(self, command, variables, output):
        folder = self.site.folder
        environment = {
            **os.environ,
            "MUSTER_STATE": str(folder / f"state-{self.name}"),
            "MUSTER_TOKEN": "only-for-emulated-hosts",
            "XDG_CONFIG_HOME": str(folder / "config"),
            "PYTHONPATH": str(Path(__file__).resolve().parents[2]),
            "OMP_NUM_THREADS": "1",
            **variables,
        }
        # No name server is reachable, so lookups must not wait for one.
        setup = f'hostname {self.name} && mount --bind nsswitch.conf /etc/nsswitch.conf && exec "$@"'
        prefix = ["ip", "netns", "exec", self.namespace, "unshare", "--uts", "sh", "-c", setup, "sh"]
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": subprocess.STDOUT}
        return subprocess.Popen([*prefix, *command], cwd=folder, env=environment, text=True, **streams)


class Site:
    """Hosts and their two switches."""

    def __init__(self, test, folder, num_hosts):
        self.folder = folder
        self._test = test
        self._prefix = f"muster-{os.getpid()}-{next(_site_numbers)}"
        (folder / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        self.switches = self.add_namespace("switches")
        for network in (MANAGEMENT, DATA):
            run(f"ip -n {self.switches} link add switch{network} up type bridge")
        self.hosts = [Host(self, number) for number in range(num_hosts)]

    def add_namespace(self, name):
        namespace = f"{self._prefix}-{name}"
        try:
            run(f"ip netns add {namespace}")
        except (OSError, subprocess.CalledProcessError):
            self._test.skipTest("cannot create a network namespace")
        self._test.addCleanup(run, f"ip netns delete {namespace}")
        self._test.addCleanup(_kill_processes, namespace)
        run(f"ip -n {namespace} link set lo up")
        return namespace

    def read(self, name):
        path = self.folder / name
        return path.read_text() if path.exists() else ""

    def logs(self):
        return "".join(f"--- {host.name}\n{host.log()}" for host in self.hosts)

    def wait_until(self, condition, timeout_s=TIMEOUT_S):
        wait_until(condition, self.logs, timeout_s)


class SiteTest(LauncherTest):
    def site(self, num_hosts, **sources):
        """Create hosts, and a folder with these Python modules."""
        return Site(self, self.folder(**sources), num_hosts)


def _kill_processes(namespace):
    while pids := run(f"ip netns pids {namespace}").split():
        # Stopped processes cannot react to the deaths of the others.
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(int(pid), number)
