"""Run containers of the test image with runc, each with a new address on one bridge."""

import json
import os
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

TIMEOUT_S = 120
CPU_PERIOD_US = 50_000


def run(*command: str | Path, stdin: str = "") -> str:
    """Run a command that must succeed, and return its output."""
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert result.returncode == 0, f"{command}: exit code {result.returncode}\n{result.stdout}{result.stderr}"
    return result.stdout


def wait_for(description: str, poll: Callable[[], T | None]) -> T:
    """Return the first true result of `poll`."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := poll()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.2)
    return result


def bind(source: Path, target: str, is_read_only: bool = False) -> dict[str, Any]:
    return {
        "type": "bind",
        "source": str(source),
        "destination": target,
        "options": ["bind", "ro" if is_read_only else "rw"],
    }


def tmpfs(target: str) -> dict[str, Any]:
    return {"type": "tmpfs", "source": "tmpfs", "destination": target, "options": ["mode=1777"]}


@dataclass
class Spec:
    """The settings of a container. `None` selects the image's setting."""

    name: str
    args: list[str]
    entrypoint: list[str] | None = None
    user: str | None = None
    groups: list[int] = field(default_factory=list)
    capabilities: list[str] = field(default_factory=list)
    env: dict[str, str] = field(default_factory=dict)
    mounts: list[dict[str, Any]] = field(default_factory=list)
    dns_name: str | None = None
    cpus: float | None = None


@dataclass
class Container:
    """A started container."""

    id: str
    address: str
    process: subprocess.Popen[bytes]
    log: Path

    def check_running(self) -> None:
        assert self.process.poll() is None, f"{self.log.stem} has exited"

    def succeeds(self, *command: str) -> bool:
        """Run a command in the container, and return whether it succeeds."""
        self.check_running()
        return subprocess.run(["runc", "exec", self.id, *command], capture_output=True).returncode == 0

    def stop(self, signal: str) -> int:
        """Send a signal to process 1, and return the container's exit code."""
        run("runc", "kill", self.id, signal)
        code = self.process.wait(TIMEOUT_S)
        run("ip", "link", "set", f"veth{self.address.rpartition('.')[2]}", "down")
        return code


class Runtime:
    """Starts containers with a read-only root. A shared hosts file stands in for DNS."""

    def __init__(self, work: Path) -> None:
        self.work = work
        self.root = work / "image/rootfs"
        self.image = json.loads((work / "image/config.json").read_text())
        self.addresses = {"localhost": "127.0.0.1"}
        self.containers: list[Container] = []
        (self.root / "etc/hosts").touch()
        (self.root / "etc/resolv.conf").write_text("")

    def start(self, spec: Spec) -> Container:
        number = len(self.containers) + 2
        id = f"muster-{self.work.name}-{number}"
        address = f"10.77.0.{number}"
        run("ip", "netns", "add", id)
        run("ip", "link", "add", f"veth{number}", "up", "master", "pods", "type", "veth", "peer", "eth0", "netns", id)
        commands = f"link set lo up\nlink set eth0 up\naddress add {address}/24 dev eth0\n"
        run("ip", "-netns", id, "-batch", "-", stdin=commands)
        self.addresses[spec.dns_name or spec.name] = address
        (self.work / "hosts").write_text("".join(f"{ip} {name}\n" for name, ip in self.addresses.items()))

        bundle = self.work / id
        bundle.mkdir()
        run("runc", "spec", "--bundle", bundle)
        config = json.loads((bundle / "config.json").read_text())
        self.configure(config, id, spec)
        (bundle / "config.json").write_text(json.dumps(config))
        log = bundle / f"{spec.name}.log"
        with log.open("wb") as output:
            command = ["runc", "run", "--bundle", str(bundle), id]
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        self.containers.append(Container(id, address, process, log))
        return self.containers[-1]

    def configure(self, config: dict[str, Any], id: str, spec: Spec) -> None:
        uid, gid = (spec.user or self.image["USER"]).split(":")
        capabilities = [f"CAP_{name}" for name in spec.capabilities]
        config["process"].update(
            terminal=False,
            args=(spec.entrypoint or self.image["ENTRYPOINT"]) + spec.args,
            env=[f"{name}={value}" for name, value in (self.image["ENV"] | spec.env).items()],
            cwd=self.image["WORKDIR"],
            user={"uid": int(uid), "gid": int(gid), "additionalGids": spec.groups},
            capabilities=dict.fromkeys(["bounding", "effective", "permitted"], capabilities),
            rlimits=[],
        )
        config["root"] = {"path": str(self.root), "readonly": True}
        config["hostname"] = spec.name
        targets = [mount["destination"] for mount in spec.mounts]
        defaults = [mount for mount in config["mounts"] if mount["destination"] not in targets]
        config["mounts"] = [*defaults, bind(self.work / "hosts", "/etc/hosts", True), *spec.mounts]
        linux = config["linux"]
        linux["cgroupsPath"] = id
        if spec.cpus:
            linux["resources"]["cpu"] = {"period": CPU_PERIOD_US, "quota": int(spec.cpus * CPU_PERIOD_US)}
        for namespace in linux["namespaces"]:
            if namespace["type"] == "network":
                namespace["path"] = f"/run/netns/{id}"

    def folder(self, name: str, mode: int, uid: int, gid: int) -> Path:
        """Return a volume's folder, which is created if it is missing."""
        path = self.work / "volumes" / name
        if not path.exists():
            path.mkdir(parents=True)
            os.chown(path, uid, gid)
            path.chmod(mode)
        return path

    def remove_all(self) -> None:
        for container in self.containers:
            if container.process.poll() is None:
                subprocess.run(["runc", "kill", container.id, "KILL"], capture_output=True)
                container.process.wait(TIMEOUT_S)
