"""Tests of torchrun-style scripts, which `muster run` forks from an interpreter that has already imported torch."""

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from launcher import LONG_DETECT, MUSTER

SCRIPT = """
import torch
files = [open(f"{name}.txt", "w") for name in "abcde"]
for file in files:
    file.write("a line that is written at the end")
print(torch.get_num_threads())
"""


class ScriptTest(unittest.TestCase):
    def test_script_uses_the_given_thread_count_and_flushes_files_on_exit(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            (Path(folder) / "x.py").write_text(SCRIPT)
            options = ["--threads", "1", "--state", f"{folder}/state"]
            command = [str(MUSTER), "run", LONG_DETECT, *options, "--", sys.executable, "x.py"]
            # Without this variable, PyTorch defaults to one thread per core.
            environment = {name: value for name, value in os.environ.items() if name != "OMP_NUM_THREADS"}
            run = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
            self.assertEqual((run.returncode, run.stdout.strip()), (0, "1"), run.stderr)
            written = {file.read_text() for file in Path(folder).glob("?.txt")}
            self.assertEqual(written, {"a line that is written at the end"})
