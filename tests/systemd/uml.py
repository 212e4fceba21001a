"""A user-mode Linux guest with systemd and cgroup v2. Its only network interface is its loopback."""

import contextlib
import os
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
TIMEOUT_S = 300

ETC = {
    "passwd": "root:x:0:0::/root:/bin/sh\nmuster:x:999:999::/home/muster:/bin/sh\nada:x:1000:1000::/home/ada:/bin/sh\n",
    "group": "root:x:0:\nmuster:x:999:\nada:x:1000:\n",
    "hostname": "guest\n",
    "machine-id": "0123456789abcdef0123456789abcdef\n",
    "systemd/system/basic.target": "[Unit]\n",
    "systemd/system/sysinit.target": "[Unit]\n",
    # The guest has no journal.
    "systemd/system/service.d/log.conf": "[Service]\nStandardOutput=append:/logs/%N.log\n",
}


def wait_for(condition, description):
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.2)
    return result


def run_on_host(*command, hint, cwd=None):
    assert shutil.which(command[0]), f"{command[0]} is not installed; {hint}"
    result = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert result.returncode == 0, f"{command[0]} failed; {hint}\n{result.stderr}"
    return result.stdout


def unpack_packages(destination):
    """Download the kernel, systemd and those of its libraries that the host lacks. Nothing is installed."""
    hint = "these tests need Debian 12 on x86-64, after `apt-get update`"
    plan = run_on_host("apt-get", "install", "--simulate", "--no-install-recommends", "systemd", hint=hint)
    names = {"user-mode-linux", "systemd", "libsystemd-shared", *re.findall(r"^Inst (lib\S+)", plan, re.MULTILINE)}
    destination.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=destination.parent) as downloads:
        run_on_host("apt-get", "download", *names, cwd=downloads, hint=hint)
        tree = Path(downloads, "tree")
        for package in Path(downloads).glob("*.deb"):
            run_on_host("dpkg", "-x", package, tree, hint=hint)
        for name in ("bin", "lib"):
            if (tree / name).exists():
                shutil.copytree(tree / name, tree / "usr" / name, symlinks=True, dirs_exist_ok=True)
        tree.rename(destination)


class Guest:
    """A machine whose root directory is the host's folder `root`, with the host's programs in a read-only /usr."""

    def __init__(self, root, packages, binary):
        self.root = root
        self.packages = packages
        self.num_commands = 0
        root.chmod(0o755)
        for name in ("dev", "home", "proc", "root", "run", "shared", "sys", "tmp", "usr", "var"):
            (root / name).mkdir()
        for name in ("commands", "host-usr", "logs", "own-usr/local/bin", "packages"):
            (root / name).mkdir(parents=True)
        for name in ("bin", "lib", "lib64", "sbin"):
            (root / name).symlink_to(f"usr/{name}")
        for name, text in ETC.items():
            path = root / "etc" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        shutil.copy(HERE / "commands.service", root / "etc/systemd/system")
        shutil.copy(next(packages.rglob("overlay.ko")), root)
        shutil.copy(binary, root / "own-usr/local/bin/muster")
        run_on_host("cc", "-static", "-o", root / "init", HERE / "init.c", hint="install gcc and libc6-dev")

    @contextlib.contextmanager
    def boot(self):
        # The guest also stops if pytest is killed.
        command = ["setpriv", "--pdeathsig=TERM", self.packages / "usr/bin/linux.uml", "mem=1536M", "uml_dir=."]
        command += ["rootfstype=hostfs", f"rootflags={self.root}", "rw", "init=/init"]
        command += ["con=null", "ssl=null", "con0=null,fd:1", "con1=fd:0,null", f"PACKAGES={self.packages}"]
        with (
            (self.root / "logs/console.log").open("w") as log,
            subprocess.Popen(
                command, cwd=self.root, stdin=subprocess.PIPE, stdout=log, stderr=log, bufsize=0, start_new_session=True
            ) as self.kernel,
        ):
            try:
                self._wait_for((self.root / "commands/ready").exists, "systemd to start")
                yield self
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(self.kernel.pid, signal.SIGKILL)
                shutil.rmtree(self.root / "own-usr")

    def run(self, command, user="root"):
        """Run a command with `sh -e` in the user's home, and return its output. The command must succeed."""
        if user != "root":
            script = shlex.quote(f"cd; {command}")
            command = f"setpriv --reuid={user} --regid={user} --clear-groups --reset-env sh -ec {script}"
        self.num_commands += 1
        path = self.root / "commands" / str(self.num_commands)
        path.write_text(f"export HOME=/root; cd\n{command}")
        self.kernel.stdin.write(f"{path.name}\n".encode())
        status_file = path.with_suffix(".status")
        status = self._wait_for(lambda: status_file.exists() and status_file.read_text(), f"`{command}`")
        output = path.with_suffix(".out").read_text()
        errors = path.with_suffix(".err").read_text()
        assert int(status) == 0, f"`{command}` exited with code {status}{output}{errors}"
        return output.strip()

    def wait_until(self, command):
        """Repeat a command until it succeeds."""
        wait_for(lambda: self.run(f"if ({command}) >&2; then echo yes; fi"), f"`{command}` to succeed")

    def logs(self):
        """Return the end of the console's output and of each service's."""
        paths = sorted(self.root.glob("logs/*"))
        return "\n".join(f"==> {path} <==\n{path.read_text(errors='replace')[-3000:]}" for path in paths)

    def _wait_for(self, condition, description):
        def check():
            assert self.kernel.poll() is None, f"the guest stopped; it needs ptrace and x86-64\n{self.logs()}"
            return condition()

        return wait_for(check, description)
