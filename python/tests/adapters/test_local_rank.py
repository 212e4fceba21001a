"""Checks that the ``LOCAL_RANK`` of a ``muster.Run`` program does not start Accelerate's distributed mode."""

import os
import subprocess
import sys
import unittest

import pytest
from launch_plans import plan_variables
from script_runner import TIMEOUT_S

# With `cpu=True`, Accelerate reacts to LOCAL_RANK as it does on a machine with a GPU.
CHECK = "print(accelerate.PartialState(cpu=True).distributed_type.value, os.environ['LOCAL_RANK'])"


@pytest.mark.full
class LocalRankTest(unittest.TestCase):
    def test_accelerate_stays_in_one_process_in_either_import_order(self):
        variables = {**os.environ, **plan_variables(kind="run", job="job", socket="socket"), "LOCAL_RANK": "0"}
        for imports in ("muster, accelerate", "accelerate, muster"):
            command = [sys.executable, "-c", f"import os, {imports}; {CHECK}"]
            with self.subTest(imports):
                output = subprocess.check_output(command, env=variables, text=True, timeout=TIMEOUT_S)
                self.assertEqual(output.split(), ["NO", "0"])
