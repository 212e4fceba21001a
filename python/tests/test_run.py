"""Tests of ``muster.Run``: crash recovery and the errors raised for incorrect use.

The recovery test kills a training process under ``muster run``. The final state must be bitwise identical to that of
an uninterrupted single-process run.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import muster
import pytest
import torch
from launcher import MUSTER
from torch import nn
from torch.utils.data import IterableDataset, TensorDataset

JOB = Path(__file__).parents[1] / "muster/_gpu_check/programs/classifier.py"


def state_hashes(output: str) -> set[str]:
    return set(re.findall(r"bits (\w+)", output))


class RankTest(unittest.TestCase):
    def run_job(self, *options: str, workers: int = 0, kill: bool = False) -> str:
        with tempfile.TemporaryDirectory() as state:
            command = [MUSTER, "run", "--detect-ms", "10000", "--state", state, *options]
            environment = {**os.environ, "WORKERS": str(workers), "PYTHONPATH": str(Path(muster.__file__).parents[1])}
            run = subprocess.Popen(
                [*map(str, command), "--", sys.executable, str(JOB)],
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                env=environment,
            )
            assert run.stdout is not None
            lines = []
            for line in run.stdout:
                lines.append(line)
                # The job prints its process id in the middle of a step.
                if kill and (found := re.search(r"halfway (\d+)", line)):
                    os.kill(int(found[1]), signal.SIGKILL)
                    kill = False
            output = "".join(lines)
            run.stdout.close()
            self.assertEqual(run.wait(), 0, output)
            self.assertFalse(kill, f"no process was killed:\n{output}")
            return output

    @pytest.mark.full
    def test_killed_program_resumes_and_matches_a_single_process(self) -> None:
        with ThreadPoolExecutor() as pool:
            killed_run = pool.submit(self.run_job, "--shards", "4", kill=True)
            two = pool.submit(self.run_job, "--nproc", "2", "--shards", "4", workers=2, kill=True)
            single_process = subprocess.run([sys.executable, str(JOB)], capture_output=True, text=True, check=True)
        expected = state_hashes(single_process.stdout)
        self.assertEqual(len(expected), 1)
        self.assertEqual(state_hashes(killed_run.result()), expected)
        self.assertEqual(state_hashes(two.result()), expected)


class MisuseTest(unittest.TestCase):
    def setUp(self) -> None:
        self.model = nn.Linear(2, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)

    def test_iterable_dataset_is_rejected_by_name(self) -> None:
        class Stream(IterableDataset[int]):
            def __iter__(self) -> Iterator[int]:
                return iter(range(3))

        with self.assertRaisesRegex(TypeError, "Stream"):
            next(muster.Run(self.model, self.optimizer).steps(Stream(), 2, 1))

    def test_invalid_parts_are_rejected(self) -> None:
        with self.assertRaisesRegex(TypeError, "int has no state_dict"):
            muster.Run(self.model, self.optimizer, 3)
        with self.assertRaisesRegex(TypeError, "a model and its optimizer"):
            muster.Run(self.optimizer)
        other = torch.optim.SGD(nn.Linear(2, 1).parameters(), 0.1)
        with self.assertRaisesRegex(TypeError, "not in any model"):
            muster.Run(self.model, other)

    def test_leaving_the_inner_loop_early_is_an_error(self) -> None:
        data = TensorDataset(torch.zeros(8, 2))
        with self.assertRaisesRegex(RuntimeError, "must run to completion"):
            for step in muster.Run(self.model, self.optimizer, shards=2).steps(data, 4, 1):
                next(iter(step))
