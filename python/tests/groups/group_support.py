"""Runs programs in replica groups, under ``muster run`` or on a cluster of local workers."""

import json
from pathlib import Path

from launcher import MUSTER, TIMEOUT_S, LauncherTest
from local_cluster import Cluster, private_environment, wait_until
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


class JobCluster(Cluster):
    """A coordinator with one job. ``prefix`` is a command that runs another one, such as in a namespace."""

    def __init__(self, test, folder, listen="127.0.0.1:0", prefix=(), timeout_s=5 * TIMEOUT_S, **options):
        environment = private_environment(folder / "disk", XDG_CONFIG_HOME=f"{folder}/config", **VARIABLES)
        super().__init__([*prefix, MUSTER], environment, timeout_s=timeout_s, **options)
        test.addCleanup(self.close)
        self.folder = folder
        self.start_coordinator(folder / "disk/data", listen=listen)

    def add_worker(self, name, devices=1, prefix=()):
        self.start_worker(name, f"--devices={devices}", muster=[*prefix, MUSTER])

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
        self.run("submit", project / "job.toml")

    def wait_until(self, condition, timeout_s=TIMEOUT_S):
        wait_until(condition, lambda: self.run("logs", "job")[-4000:] + self.run("show", "job"), timeout_s)
