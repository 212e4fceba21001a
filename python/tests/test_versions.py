"""Tests the warning about an untested PyTorch, in real processes that pretend to have another version."""

import os
import subprocess

from launcher import TIMEOUT_S, LauncherTest
from warm_python import warm_python

SCRIPT = """
import os, torch, muster
torch.__version__ = os.environ.get("VERSION", torch.__version__)
for _ in range(2):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = muster.Run(model, optimizer, shards=2)
for step in run.steps(torch.ones(4, 1), batch_size=2, epochs=1):
    for batch in step:
        model(batch).mean().backward()
    optimizer.step()
"""
WARNING = "warning: PyTorch"


class VersionsTest(LauncherTest):
    def count_warnings(self, **variables):
        command = [warm_python(), "-c", SCRIPT]
        result = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stderr.count(WARNING)

    def test_installed_version_is_in_the_tested_range(self):
        self.assertEqual(self.count_warnings(), 0, "update the range in muster/_checks/versions.py")

    def test_only_versions_outside_the_range_get_one_warning(self):
        expected = {"1.12.1": 1, "1.13.0a0": 0, "2.2.0": 0, "2.16.9+cu132": 0, "2.99.0.dev20300101": 1, "10.0": 1}
        self.assertEqual({version: self.count_warnings(VERSION=version) for version in expected}, expected)

    def test_relaunched_ranks_warn_once(self):
        command = [warm_python(), "main.py"]
        launcher = self.launch(self.folder(main=SCRIPT), "--nproc=2", command=command, VERSION="10.0")
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertEqual(launcher.read().count(WARNING), 1, launcher.read())
