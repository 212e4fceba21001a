"""Tests of replica groups on GPUs that do their own data parallelism."""

from pathlib import Path

import pytest
import torch
from device_case import DeviceCase
from script_runner import ScriptRunner
from torch.testing import assert_close

GROUPS = Path(__file__).resolve().parents[1] / "groups"
RUNNER = ScriptRunner("torch", "torch.distributed")


@pytest.mark.full
class GroupCollectivesTest(DeviceCase):
    def train(self, features, options, ranks=3, killed_step=None, **variables):
        folder = self.folder()
        if killed_step:
            (folder / f"armed-{killed_step}-forward-1").write_text('["kill program", 0]')
        variables |= {"FEATURES": f"cuda,{features}", "GLOO_SOCKET_IFNAME": "lo"}
        outcome = RUNNER.run(folder, [GROUPS / "parallel_loop.py"], ranks, options, **variables)
        self.assertEqual(outcome.code, 0, outcome.output)
        self.assertEqual(len([*folder.glob("claimed-*")]), int(bool(killed_step)))
        self.assertNotIn("falling back", outcome.output)
        self.assertNotIn("NCCL violation", outcome.output)
        return torch.load(folder / "result.pt")

    def check(self, features):
        undisturbed = self.train(features, ["--group-size=3"])
        # Three terms are summed in another order.
        assert_close(undisturbed, self.train(features, ["--torchrun"], STOCK="1"), rtol=0, atol=2e-6)
        assert_close(self.train(features, ["--group-size=3"], killed_step=3), undisturbed, rtol=0, atol=0)

    def test_ddp_with_synchronized_statistics_matches_torchrun(self):
        self.check("sync")

    def test_reduce_scatter_optimizer_matches_torchrun(self):
        self.check("sync,object")

    def test_groups_exchange_their_statistics(self):
        options = ["--group-size=2", "--shards=2"]
        two_groups = self.train("sync,object", options, ranks=4, killed_step=4)
        assert_close(two_groups, self.train("sync,object", options, ranks=2), rtol=0, atol=0)
