"""A machine with two registries and a secure cluster, whose jobs run under an unprivileged account."""

import os
import shutil
import subprocess
from pathlib import Path

import local_cluster
from registry import start_registry

UID = 54321
TIMEOUT_S = 600
WAIT_TIMEOUT_S = 180
AS_USER = ["setpriv", f"--reuid={UID}", f"--regid={UID}", "--clear-groups", "--no-new-privs"]


def wait_until(condition):
    local_cluster.wait_until(condition, timeout_s=WAIT_TIMEOUT_S)


class Machine:
    def __init__(self, root):
        self.root = root
        self.registries = []
        root.chmod(0o755)
        self.binary = shutil.copy(os.environ["MUSTER"], root / "muster")
        self.home = self.create_folder("home")
        self.project = self.home
        # The images must get the muster package from the binary.
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(self.home), "HF_HUB_OFFLINE": "1"}
        self.admin = {"HOME": str(root / "admin")}
        self.cluster = local_cluster.Cluster([self.binary], self.environment | self.admin, detect_ms=20_000)

    def start(self):
        # The suite has a mount namespace of its own.
        assert os.readlink("/proc/self/ns/mnt") != os.readlink(f"/proc/{os.getppid()}/ns/mnt")
        entries = {"passwd": f"job:x:{UID}:{UID}::{self.home}:/bin/sh\n", "group": f"job:x:{UID}:\n"}
        for name, entry in entries.items():
            (self.root / name).write_text(Path("/etc", name).read_text() + entry)
            subprocess.run(["mount", "--bind", self.root / name, f"/etc/{name}"], check=True)
        (self.root / "registry").mkdir()
        self.registry = self._start_registry(is_private=False)
        self.private_registry = self._start_registry(is_private=True)

        coordinator = self.cluster.start_coordinator(self.root / "data", "--secure")
        self.muster("login", coordinator.address, "--token", self._create_token("submitter", "--user=job"))
        self.start_worker("with-runtime", "--devices=4")

    def stop(self):
        self.cluster.close()
        for process in self.registries:
            process.terminate()
            process.communicate()

    def create_folder(self, name):
        folder = self.root / name
        folder.mkdir()
        os.chown(folder, UID, UID)
        return folder

    def start_worker(self, name, *options, **variables):
        options += ("--host=127.0.0.1", "--token", self._create_token("worker"), f"--state={self.root}/{name}")
        return self.cluster.start_worker(name, *options, MUSTER_WORK=str(self.root / "work"), **variables)

    def muster(self, *arguments, code=0, stdin="", prefix=AS_USER, **variables):
        """Run a command as the user, and return its output."""
        result = subprocess.run(
            [*prefix, self.binary, *arguments],
            cwd=self.project,
            env=self.environment | variables,
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert result.returncode == code, result.stdout
        return result.stdout

    def run_on_cluster(self, name, *arguments, code=0, **variables):
        """Run a job to its end, and return its log and its result."""
        self.muster("submit", f"--name={name}", *arguments, **variables)
        try:
            result = self.muster("wait", name, code=code)
        finally:
            log = self.muster("logs", name)
            print(log)
        return log + result

    def cached_images(self):
        return [f"sha256:{path.name[:64]}" for path in self.home.glob(".cache/muster/*/images/[!.]*")]

    def job_processes(self):
        listing = subprocess.run(["ps", "-u", str(UID), "-o", "stat=,args="], capture_output=True, text=True)
        return [line for line in listing.stdout.splitlines() if not line.startswith("Z")]

    def _start_registry(self, is_private):
        process, address = start_registry(self.root / "registry", is_private)
        self.registries.append(process)
        wait_until(lambda: "listening on" in (self.root / f"registry/{address}.log").read_text())
        return address

    def _create_token(self, role, *options):
        return self.cluster.run("token", "create", f"--role={role}", *options).strip()
