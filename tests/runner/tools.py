"""Installs programs that the tests need in the target folder."""

import os
import shutil
import sys
from pathlib import Path

from .system import TARGET, installation, run


def pypi_packages(name: str, *requirements: str) -> Path:
    """Install packages for this interpreter without their dependencies, and return their folder."""
    folder = TARGET / "tools" / name
    with installation(folder, " ".join(requirements)) as is_needed:
        if is_needed:
            run(sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", folder, *requirements)
    return folder


def conda_packages(name: str, *packages: str) -> Path:
    """Install packages from conda-forge, and return the folder of their programs."""
    folder = TARGET / "tools" / name
    with installation(folder, " ".join(packages)) as is_needed:
        if is_needed:
            options = ["--quiet", "--yes", "--no-pyc", "--override-channels", "--channel=conda-forge"]
            run("micromamba", "create", *options, "--prefix", folder, *packages)
    return folder / "bin"


def uv() -> Path:
    return pypi_packages("uv", "uv==0.14.0") / "bin/uv"


def add_to_path(folder: Path) -> None:
    os.environ["PATH"] = os.pathsep.join([str(folder), os.environ["PATH"]])


def add_debian_server_to_path(name: str) -> None:
    """Unpack a server from Debian if the machine lacks it. Installing the package would start a service."""
    if shutil.which(name) or not shutil.which("apt-get"):
        return
    folder = TARGET / "tools" / name
    with installation(folder, name) as is_needed:
        if is_needed:
            folder.mkdir()
            run("apt-get", "download", "-qq", name, folder=folder)
            run("dpkg", "--extract", *folder.glob("*.deb"), folder)
    add_to_path(folder / "usr/bin")
