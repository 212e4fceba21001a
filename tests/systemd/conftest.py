"""Tests of the units in docs/guides/cluster.md, on cgroup v2. MUSTER names the binary.

Each module gets its own guest, in which the coordinator and the worker are running.
"""

import os
import re
import shutil
from pathlib import Path

import pytest
from guest_jobs import Job
from uml import Guest, unpack_packages

REPOSITORY = Path(__file__).resolve().parents[2]
ADDRESS = "127.0.0.1:4600"
# The guest has one CPU, and pauses whenever the host is busy.
EXTRA_OPTIONS = {"coordinator": "--detect-ms 30000", "worker": "--devices 4 --cpus 4"}


def documented_unit(daemon):
    """Return a unit from the guide. Only its command's address and options are adapted to the guest."""
    guide = (REPOSITORY / "docs/guides/cluster.md").read_text()
    match = re.search(rf"`/etc/systemd/system/muster-{daemon}\.service`.*?```ini\n(.*?)```", guide, re.DOTALL)
    assert match, f"the guide has no muster-{daemon}.service"
    if daemon not in EXTRA_OPTIONS:
        return match[1]
    unit, count = re.subn(r"[\d.]+:4600", f"{ADDRESS} {EXTRA_OPTIONS[daemon]}", match[1])
    assert count == 1, f"expected one coordinator address in:\n{unit}"
    return unit


def start_cluster(guest):
    """Follow the guide's steps, and log in as the user ada."""
    create_token = "muster token create --data /var/lib/muster"
    guest.run("install -d -m 1777 /shared/checkpoints; install -d -o ada /home/ada")
    guest.run("systemctl start muster-coordinator")
    guest.wait_until(f"umask 077; {create_token} --role worker >/etc/muster-token")
    guest.run("systemctl start muster-worker")
    token = guest.run(f"{create_token} --role admin --user ada")
    guest.run(f"muster login {ADDRESS} --token {token}", user="ada")


@pytest.fixture(scope="module")
def guest(tmp_path_factory):
    binary = shutil.which(os.environ.get("MUSTER", ""))
    assert binary, "set MUSTER to the path of the muster binary"
    packages = REPOSITORY / (os.environ.get("CARGO_TARGET_DIR") or "target") / "systemd/packages"
    if not packages.exists():
        unpack_packages(packages)
    guest = Guest(tmp_path_factory.mktemp("guest"), packages, binary)
    for daemon in ("coordinator", "worker", "jobs"):
        (guest.root / f"etc/systemd/system/muster-{daemon}.service").write_text(documented_unit(daemon))
    with guest.boot():
        assert guest.run("stat -f -c %T /sys/fs/cgroup") == "cgroup2fs"
        start_cluster(guest)
        yield guest


@pytest.fixture
def submit(guest):
    """A function that starts a `Job`. Jobs that a failed test leaves running are cancelled."""
    names = []

    def start(name, *args, **kwargs):
        names.append(name)
        return Job(guest, name, *args, **kwargs)

    yield start
    print(guest.logs())
    for name in names:
        guest.run(f"muster cancel {name} || true", user="ada")
