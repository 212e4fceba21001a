"""Emulated machines on a switch. Each is a network namespace with a host name of its own."""

import itertools
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from benches.report import ReportError

_site_numbers = itertools.count()


class Site:
    """The machines of one job. Create it only in a private network namespace and mount namespace."""

    def __init__(self, num_hosts: int, latency_ms: float, folder: Path, stack: ExitStack) -> None:
        name = f"site{next(_site_numbers)}"
        self._folder = folder
        self._hosts = [f"{name}-{number}" for number in range(num_hosts)]
        lines = [f"{address(number)} node{number}\n" for number in range(num_hosts)]
        (folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
        # No name server is reachable, so lookups must not wait for one.
        (folder / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        for number, host in enumerate(self._hosts):
            _add_host(host, address(number))
        if latency_ms:
            relay = [sys.executable, str(Path(__file__).with_name("latency.py")), str(latency_ms), *self._hosts]
            process = stack.enter_context(subprocess.Popen(relay))
            stack.callback(process.kill)
        else:
            _run(f"ip link add {name} up type bridge")
            for host in self._hosts:
                _run(f"ip link set {host} master {name}")

    def command_on(self, number: int, command: list[str]) -> list[str]:
        """Return a command that runs ``command`` on a machine. Killing it ends all processes that it has started."""
        setup = [f"hostname node{number}"]
        setup += [f"mount --bind '{self._folder / name}' /etc/{name}" for name in ("hosts", "nsswitch.conf")]
        isolation = ["unshare", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"]
        script = " && ".join([*setup, '"$@"'])
        return ["ip", "netns", "exec", self._hosts[number], *isolation, "sh", "-c", script, "sh", *command]

    def limit_links(self, bytes_per_s: float) -> None:
        """Limit both directions of every link."""
        queue = f"root tbf rate {bytes_per_s * 8:.0f}bit burst 72kb limit 8mb"
        for host in self._hosts:
            _run(f"tc qdisc replace dev {host} {queue}")
            _run(f"tc -n {host} qdisc replace dev eth0 {queue}")

    def set_link(self, number: int, is_up: bool) -> None:
        """Connect or disconnect a machine. Its peers get no notice."""
        _run(f"ip link set {self._hosts[number]} {'up' if is_up else 'down'}")

    def time_stream(self, num_bytes: int) -> float:
        """Return the seconds that one TCP connection takes to send this much from the first machine to the second."""
        stream = [sys.executable, str(Path(__file__).with_name("programs") / "stream.py")]
        with subprocess.Popen(self.command_on(1, stream), stdout=subprocess.PIPE, text=True) as receiver:
            assert receiver.stdout is not None
            port = receiver.stdout.readline()
            subprocess.run(self.command_on(0, [*stream, address(1), port, str(num_bytes)]), check=True)
            return float(receiver.stdout.read())

    def bytes_sent(self) -> list[int]:
        """Return the bytes that each machine has sent, which its port on the switch has received."""
        lines = Path("/proc/net/dev").read_text().splitlines()
        counters = {name.strip(): values for name, _, values in (line.partition(":") for line in lines)}
        return [int(counters[host].split()[0]) for host in self._hosts]


def enter_private_namespaces() -> None:
    """Run this program again as the first process of new namespaces. All that it creates ends with it."""
    if os.getpid() == 1:
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
        return
    if os.geteuid() != 0:
        raise ReportError("emulating machines needs root")
    isolation = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    os.execvp("unshare", [*isolation, *sys.orig_argv])


def address(number: int) -> str:
    return f"10.40.0.{number + 1}"


def _add_host(host: str, host_address: str) -> None:
    """Create a namespace, and a port of the same name that leads to its eth0."""
    _run(f"ip netns add {host}")
    _run(f"ip link add {host} up mtu 9000 type veth peer eth0 mtu 9000 netns {host}")
    _run(f"ip -n {host} address add {host_address}/24 dev eth0")
    _run(f"ip -n {host} link set eth0 up")
    _run(f"ip -n {host} link set lo up")
    _run(f"ip -n {host} route replace {address(-1)}/24 dev eth0 congctl cubic")
    # Send buffers that are smaller than the queues keep the links free of losses, as a training fabric is.
    for setting in ("tcp_wmem=4096 262144 262144", "tcp_slow_start_after_idle=0"):
        subprocess.run(["ip", "netns", "exec", host, "sysctl", "-qw", f"net.ipv4.{setting}"], check=True)


def _run(command: str) -> None:
    subprocess.run(command.split(), check=True)
