"""Assemble an image without Docker, by carrying out the last stage of deploy/Dockerfile on a Debian root file system.

Usage: image.py WHEEL_OR_BINARY CACHE OUTPUT

OUTPUT receives `rootfs` and `config.json`. CACHE keeps the base system, which stands in for the base image.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
WHEEL_MOUNT = "--mount=from=wheel,target=/mnt"
# The instructions run without a network, so the base includes the packages that they would install.
BASE_PACKAGES = ("python3", "python3-pip", "ca-certificates", "gcc", "libc6-dev")


def run(*command: str | Path, env: dict[str, str] | None = None) -> None:
    subprocess.run(command, check=True, env=env, stdout=subprocess.DEVNULL)


def prepare_base(cache: Path) -> Path:
    """Return a Debian system with Python, pip and gcc, and with uv's wheel in /srv."""
    base = cache / "_".join(BASE_PACKAGES)
    partial = cache / "partial"
    if not base.exists():
        print("creating the base system, which is needed only once")
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir(parents=True)
        packages = "--include=" + ",".join(BASE_PACKAGES)
        # The namespaces keep debootstrap's mounts out of the cache.
        run("unshare", "--mount", "--pid", "--fork", "debootstrap", "--variant=minbase", packages, "bookworm", partial)
        run(sys.executable, "-m", "pip", "download", "--dest", partial / "srv", "uv")
        partial.rename(base)
    return base


def pack_wheel(binary: Path, folder: Path) -> None:
    """Write a wheel with `binary` and this checkout's Python package."""
    name = "muster_train-0"
    package = REPOSITORY / "python"
    with zipfile.ZipFile(folder / f"{name}-py3-none-any.whl", "w") as wheel:
        wheel.write(binary, f"{name}.data/scripts/muster")
        for source in (package / "muster").rglob("*.py"):
            wheel.write(source, source.relative_to(package))
        wheel.writestr(f"{name}.dist-info/METADATA", "Metadata-Version: 2.1\nName: muster-train\nVersion: 0\n")
        wheel.writestr(f"{name}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{name}.dist-info/RECORD", "")


def last_stage() -> list[tuple[str, str]]:
    """Return the instructions after the Dockerfile's last FROM, each with its argument."""
    text = (REPOSITORY / "deploy/Dockerfile").read_text().replace("\\\n", "")
    return re.findall(r"^([A-Z]+) (.*)", text.rpartition("\nFROM ")[2], re.MULTILINE)


def build(artifact: Path, base: Path, output: Path) -> None:
    root = output / "rootfs"
    output.mkdir()
    run("cp", "--archive", base, root)
    if artifact.suffix == ".whl":
        shutil.copy(artifact, root / "mnt")
    else:
        pack_wheel(artifact, root / "mnt")
    config: dict[str, Any] = {"ENV": {"PATH": PATH}, "USER": "0"}
    for instruction, argument in last_stage():
        if instruction == "RUN":
            env = config["ENV"] | {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": "/srv", "PIP_ROOT_USER_ACTION": "ignore"}
            chroot = ["unshare", "--net", "chroot", f"--userspec={config['USER']}", str(root)]
            run(*chroot, "sh", "-c", argument.removeprefix(WHEEL_MOUNT), env=env)
        elif instruction == "ENV":
            name, _, value = argument.partition("=")
            expand = ["sh", "-c", f'printf %s "{value}"']
            config["ENV"][name] = subprocess.check_output(expand, env=config["ENV"], text=True)
        elif instruction in ("ENTRYPOINT", "CMD"):
            config[instruction] = json.loads(argument)
        elif instruction in ("USER", "WORKDIR", "EXPOSE"):
            config[instruction] = argument
        else:
            sys.exit(f"deploy/Dockerfile: this test does not support {instruction} in the last stage")
    (output / "config.json").write_text(json.dumps(config))


if __name__ == "__main__":
    os.umask(0o022)
    artifact, cache, output = (Path(argument).resolve() for argument in sys.argv[1:])
    build(artifact, prepare_base(cache), output)
