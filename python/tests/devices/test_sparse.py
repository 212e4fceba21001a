"""Sparse gradients and large buffers on a GPU."""

import tempfile
import unittest
from pathlib import Path

import sparse_models
import torch
from device_case import RUNNER


class SparseModelsTest(unittest.TestCase):
    def train(self, ranks, *options, **variables):
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            outcome = RUNNER.run(
                folder, [sparse_models.__file__, "muster"], ranks, ["--shards=2", *options], **variables
            )
            self.assertEqual(outcome.code, 0, outcome.output)
            self.assertNotIn("falling back", outcome.output)
            self.assertEqual(Path(folder, "killed").exists(), len(variables) > 1)
            return torch.load(Path(folder, "changes.pt"))

    def test_results_are_those_of_the_cpu_through_kills_with_the_state_on_the_host_or_the_device(self):
        on_host = self.train(1, DEVICE="cuda", KILL_UPDATE_AT="5")
        torch.testing.assert_close(on_host, self.train(1, DEVICE="cpu"))
        on_device = self.train(2, "--state-location=device", DEVICE="cuda", KILL_AT="5")
        torch.testing.assert_close(on_device, on_host, rtol=0, atol=0)
