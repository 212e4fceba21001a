"""Describes the machine, the build and the installed peers."""

import os
import platform
import re
import subprocess
from importlib import metadata
from pathlib import Path

from . import ROOT

# tests/s3/with-seaweedfs.sh installs its tools there.
S3_TOOLS = Path(os.environ.get("S3_TOOLS", ROOT / "target/s3"), "bin")
PACKAGES = {
    "PyTorch": "torch",
    "Transformers": "transformers",
    "Accelerate": "accelerate",
    "PEFT": "peft",
    "TRL": "trl",
    "Sentence Transformers": "sentence-transformers",
}
PROGRAMS = {
    "Open MPI": ["mpicc", "--showme:version"],
    "etcd": ["etcd", "--version"],
    "Slurm": ["slurmctld", "-V"],
    "rclone": [str(S3_TOOLS / "rclone"), "version"],
    "SeaweedFS": [str(S3_TOOLS / "weed"), "version"],
}


def describe(muster: Path) -> dict[str, str]:
    """Return the properties that all measurements on the page must share."""
    cpuinfo = Path("/proc/cpuinfo").read_text()
    models = re.findall(r"model name\s*: (.*)", cpuinfo) or [platform.machine()]
    flags = {"avx2": "AVX2", "avx512f": "AVX-512", "hypervisor": "virtual machine"}
    features = [name for flag, name in flags.items() if flag in cpuinfo.split()]
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    kernel = ".".join(platform.release().split(".")[:2])
    system = platform.freedesktop_os_release()["PRETTY_NAME"]
    return {
        "build": subprocess.check_output([muster, "--version"], text=True).strip(),
        "CPU": ", ".join([f"{len(os.sched_getaffinity(0))} cores of {models[0]}", *features]),
        "memory": f"{memory_gib:.0f} GiB, transparent huge pages: {_huge_page_mode()}",
        "system": f"{system}, Linux {kernel}, {' '.join(platform.libc_ver())}, Python {platform.python_version()}",
    }


def peer_version(name: str) -> str | None:
    """Return the version of a peer, or None if it is not installed."""
    try:
        if name in PACKAGES:
            return metadata.version(PACKAGES[name])
        output = subprocess.check_output(PROGRAMS[name], stderr=subprocess.STDOUT, text=True)
    except (metadata.PackageNotFoundError, OSError, subprocess.CalledProcessError):
        return None
    found = re.search(r"\d+(\.\d+)+", output)
    return found[0] if found else "(unknown version)"


def _huge_page_mode() -> str:
    setting = Path("/sys/kernel/mm/transparent_hugepage/enabled")
    return setting.read_text().partition("[")[2].partition("]")[0] if setting.exists() else "unavailable"
