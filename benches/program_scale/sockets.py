"""The kernel's counters for the TCP connections of some processes."""

import re
import subprocess
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple


class Connection(NamedTuple):
    """One end of a connection. ``num_bytes`` counts both directions."""

    pid: int
    local: str
    peer: str
    num_packets_sent: int
    num_bytes: int


def connections(pids: Collection[int]) -> list[Connection]:
    """Return the established connections of these processes."""
    listing = subprocess.check_output(["ss", "-tinpHO", "state", "established"], text=True)
    found = []
    for line in listing.replace("[::ffff:", "").replace("]:", ":").splitlines():
        owners = [int(pid) for pid in re.findall(r"pid=(\d+)", line) if int(pid) in pids]
        if owners:
            counters = {name: int(value) for name, value in re.findall(r"(\w+):(\d+)", line)}
            num_bytes = counters.get("bytes_sent", 0) + counters.get("bytes_received", 0)
            _, _, local, peer, *_ = line.split()
            found.append(Connection(owners[0], local, peer, counters.get("data_segs_out", 0), num_bytes))
    return found


def process_status(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat that follow the name."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()


def rank_of(program: int) -> int:
    """Return the process id of a program's rank."""
    pid = program
    while Path(f"/proc/{pid}/cmdline").read_text().split("\0")[1:2] != ["rank"]:
        pid = int(process_status(pid)[1])
    return pid
