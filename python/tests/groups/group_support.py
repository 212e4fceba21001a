"""Runs programs in replica groups, under ``muster run`` or on a cluster of local workers."""

import json
import os
import signal
import subprocess
import time
from pathlib import Path

from launcher import LONG_DETECT, MUSTER, TIMEOUT_S, LauncherTest
from warm_python import warm_python

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
VARIABLES = {"PYTHONPATH": f"{ROOT}/python:{ROOT}/examples/pytorch:{HERE}:{HERE.parent}", "GLOO_SOCKET_IFNAME": "lo"}
# Members would otherwise import these at every start.
_MODULES = (
    "torch.distributed.checkpoint.state_dict",
    "torch.distributed.fsdp",
    "torch.distributed.pipelining",
    "torch.distributed.tensor.parallel",
)


def group_python(*modules):
    """Return a ``python`` command that has imported PyTorch's distributed packages, and ``modules``."""
    return warm_python(*_MODULES, *modules)


class GroupTest(LauncherTest):
    def start_groups(self, folder, *options, groups=1, size=2, shards=2, script=("main.py",), python=None, **variables):
        """Start ``muster run`` in a folder, and return its ``Launcher``."""
        options = [f"--nproc={groups * size}", f"--group-size={size}", f"--shards={shards}", *options]
        command = [python or group_python(), *map(str, script)]
        return self.launch(folder, *options, command=command, **VARIABLES | variables)

    def run_groups(self, *arguments, code=0, **options):
        """Like ``start_groups``, but wait for the exit code, and return the output."""
        launcher = self.start_groups(*arguments, **options)
        self.assertEqual(launcher.wait(), code, launcher.read())
        return launcher.read()


class Cluster:
    """A coordinator with one job. ``prefix`` is a command that runs another one, such as in a namespace."""

    def __init__(self, test, folder, listen="127.0.0.1:0", prefix=(), detect=LONG_DETECT):
        self._test = test
        self.folder = folder
        self._prefix = prefix
        self.workers = {}
        self._variables = os.environ | VARIABLES | {"XDG_CONFIG_HOME": f"{folder}/config"}
        self._variables |= {"MUSTER_STATE": f"{folder}/disk/state", "MUSTER_CACHE": f"{folder}/disk/cache"}
        options = ["--ready-json", f"--listen={listen}", f"--data={folder}/disk/data", detect]
        coordinator = self._start([*prefix, MUSTER, "coordinator", *options], subprocess.PIPE)
        self._variables["MUSTER_COORDINATOR"] = json.loads(coordinator.stdout.readline())["addr"]
        test.addCleanup(coordinator.stdout.close)

    def _start(self, command, stdout=subprocess.DEVNULL):
        with open(self.folder / "daemons", "a") as log:
            process = subprocess.Popen(command, env=self._variables, stdout=stdout, stderr=log)
        self._test.addCleanup(process.wait)
        self._test.addCleanup(lambda: process.poll() is None and signal_worker(process.pid, signal.SIGKILL))
        return process

    def start_worker(self, name, devices=1, prefix=()):
        options = ["--join", self._variables["MUSTER_COORDINATOR"], f"--name={name}", f"--devices={devices}"]
        self.workers[name] = self._start([*prefix, MUSTER, "worker", *options])

    def muster(self, *arguments, code=0, timeout_s=5 * TIMEOUT_S):
        command = [*self._prefix, MUSTER, *arguments]
        result = subprocess.run(command, env=self._variables, capture_output=True, text=True, timeout=timeout_s)
        self._test.assertEqual(result.returncode, code, result.stdout + result.stderr)
        return result.stdout + result.stderr

    def submit(self, command, groups, size, shards=2, **other_settings):
        (project := self.folder / "project").mkdir()
        settings = {
            "name": "job",
            "program.command": list(map(str, command)),
            "program.group_size": size,
            "train.logical_shards": shards,
            "workers.min": size,
            "workers.max": groups * size,
            **other_settings,
        }
        (project / "job.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))
        self.muster("submit", str(project / "job.toml"))

    def wait_until(self, condition, timeout_s=TIMEOUT_S):
        deadline = time.monotonic() + timeout_s
        while not condition():
            if time.monotonic() > deadline:
                self._test.fail(self.muster("logs", "job")[-4000:] + self.muster("show", "job"))
            time.sleep(0.05)


def signal_worker(pid, number):
    """Send a signal to a daemon and its children, which are a worker's ranks."""
    files = Path(f"/proc/{pid}/task").glob("*/children")
    children = [int(child) for file in files for child in file.read_text().split()]
    for target in [pid, *children]:
        os.kill(target, number)
