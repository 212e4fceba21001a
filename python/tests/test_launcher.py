"""Tests of programs that are launched without --shards, on one node or several."""

import os
import socket
import subprocess
import tempfile
import unittest
from pathlib import Path

import pytest
from launcher import LONG_DETECT, MUSTER
from warm_python import warm_python

SCRIPT = """
import sys, torch, muster
if "group" in sys.argv:
    torch.distributed.init_process_group("gloo")
    total = torch.ones(1)
    torch.distributed.all_reduce(total)
    assert total == 2
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(32, 4), torch.randn(32, 1))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer, shards=4)
for step in run.steps(data, 8, 2):
    for x, y in step:
        torch.nn.functional.mse_loss(model(x), y).backward()
    optimizer.step()
print("end", run.is_first, model.weight.tolist())
"""


class LauncherTest(unittest.TestCase):
    def node(self):
        """Return a new directory with the script, which represents one node's file system."""
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        (Path(folder.name) / "train.py").write_text(SCRIPT)
        return folder.name

    def start(self, folder, command, **variables):
        package = str(Path(__file__).resolve().parents[1])
        environment = {**os.environ, "MUSTER_STATE": f"{folder}/state", "PYTHONPATH": package, **variables}
        environment["PYTHON_EXEC"] = warm_python()
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = subprocess.Popen(command, cwd=folder, env=environment, text=True, **pipes)
        self.addCleanup(process.kill)
        return process

    def finish(self, process, code=0):
        stdout, stderr = process.communicate(timeout=120)
        self.assertEqual(process.returncode, code, stdout + stderr)
        return [line.split("end ")[1] for line in stdout.splitlines() if "end " in line], stderr

    def test_other_launcher_is_refused(self):
        _, stderr = self.finish(self.start(self.node(), [warm_python(), "train.py"], WORLD_SIZE="2", RANK="0"), 1)
        self.assertIn("`muster run` instead of torchrun", stderr)

    @pytest.mark.full
    def test_nodes_train_together_with_the_shards_of_the_run(self):
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        folders = [self.node(), self.node()]
        command = [MUSTER, "run", LONG_DETECT, "--nnodes=2", f"--master-port={port}"]
        nodes = [self.start(folders[rank], [*command, f"--node-rank={rank}", "train.py"]) for rank in (0, 1)]
        (plain,), _ = self.finish(self.start(self.node(), [warm_python(), "train.py"]))
        ends = [self.finish(node)[0] for node in nodes]
        self.assertEqual(ends, [[plain], [plain.replace("True", "False")]])

        _, stderr = self.finish(self.start(folders[0], [MUSTER, "run", LONG_DETECT, "--rerun", "train.py"]))
        self.assertIn("resuming from step 8", stderr)
        ends, stderr = self.finish(self.start(folders[0], [MUSTER, "run", LONG_DETECT, "--fresh", "train.py"]))
        self.assertEqual(ends, [plain])
        self.assertIn("starting over", stderr)

    def test_process_group_is_refused(self):
        _, stderr = self.finish(
            self.start(self.node(), [MUSTER, "run", LONG_DETECT, "--nproc=2", "train.py", "group"]), 2
        )
        self.assertIn("remove init_process_group", stderr)
