"""Sparse gradients and large buffers on a GPU."""

import tempfile
import unittest
from pathlib import Path

import gpu_standin
import muster
import pytest
import sparse_models
import torch
from device_case import GPU, RUNNER
from restart_simulation import run_program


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

    @pytest.mark.full
    def test_results_are_those_of_the_cpu_through_kills_with_the_state_on_the_host_or_the_device(self):
        on_host = self.train(1, DEVICE="cuda", KILL_UPDATE_AT="5")
        torch.testing.assert_close(on_host, self.train(1, DEVICE="cpu"))
        on_device = self.train(2, "--state-location=device", DEVICE="cuda", KILL_AT="5")
        torch.testing.assert_close(on_device, on_host, rtol=0, atol=0)


class HostCopyTest(unittest.TestCase):
    def setUp(self):
        self.addCleanup(torch.use_deterministic_algorithms, False)

    def train(self):
        """Return a table, and the bytes that each step has copied to the host. Step 6 writes another row."""
        model = torch.nn.Embedding(1 << 16, 8, sparse=True).to(GPU)
        model.register_buffer("features", torch.ones(1 << 20, device=GPU))
        optimizer = torch.optim.Adagrad(model.parameters())
        run = muster.Run(model, optimizer, shards=2)
        muster_local = ["totals"]  # noqa: F841
        totals = {}
        for step in run.steps(count=12):
            totals[run.step] = gpu_standin.counters()["bytes_to_host"]
            for shard in step:
                rows = torch.tensor([shard, run.step], device=GPU)
                (model(rows) * model.features[:8]).sum().backward()
            optimizer.step()
            if run.step == 6:
                model.weight.data[999] = 5
        return model.weight.cpu(), {step: totals[step + 1] - totals[step] for step in list(totals)[:-1]}

    def test_step_copies_only_its_rows_but_no_other_write_is_lost(self):
        expected, copied = run_program(self.train)[0]
        self.assertEqual([step for step, size in copied.items() if size > 1 << 14 and step > 1], [6])
        self.assertTrue(torch.equal(run_program(self.train, crashes=[5, 9])[0][0], expected))
