"""With default flags, a loop trains what it would train alone or under DDP, whatever its loss and gradients are."""

import os
import subprocess

import many_losses
import pytest
import sparse_models
import torch
from launcher import TIMEOUT_S, LauncherTest
from warm_python import warm_python

# Only the order in which the ranks' float32 gradients are added differs. Eight shards differ by at least 1e-3.
TOLERANCE = 1e-5


class ComparisonCase(LauncherTest):
    script = many_losses

    def train_with_pytorch(self, num_ranks):
        folder = self.folder()
        command = [warm_python(), self.script.__file__, "plain" if num_ranks == 1 else "ddp"]
        environment = os.environ | {"WORLD_SIZE": str(num_ranks), "GLOO_SOCKET_IFNAME": "lo"}
        processes = [
            subprocess.Popen(command, cwd=folder, env=environment | {"RANK": str(rank)}) for rank in range(num_ranks)
        ]
        for process in processes:
            self.addCleanup(process.kill)
        self.assertEqual([process.wait(TIMEOUT_S) for process in processes], [0] * num_ranks)
        return torch.load(folder / "changes.pt")

    def train_with_muster(self, num_ranks, *options, **variables):
        folder = self.folder()
        command = [warm_python(), self.script.__file__, "muster"]
        launcher = self.launch(folder, f"--nproc={num_ranks}", *options, command=command, **variables)
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertEqual((folder / "killed").exists(), any(name.startswith("KILL") for name in variables))
        if "STRAY_WRITE_AT" not in variables:
            self.assertNotIn("falling back", launcher.read())
        return torch.load(folder / "changes.pt")

    def assert_close(self, found, expected):
        errors = {name: float((found[name] - change).norm() / change.norm()) for name, change in expected.items()}
        self.assertEqual({name: error for name, error in errors.items() if not error < TOLERANCE}, {})

    def assert_identical(self, found, expected):
        self.assertEqual([name for name in expected if not torch.equal(found[name], expected[name])], [])


class LikeDdpTest(ComparisonCase):
    def check(self, num_ranks):
        expected = self.train_with_pytorch(num_ranks)
        undisturbed = self.train_with_muster(num_ranks)
        self.assertGreaterEqual(len(expected), 12)
        self.assert_close(undisturbed, expected)
        self.assert_identical(self.train_with_muster(num_ranks, KILL_AT="5"), undisturbed)

    @pytest.mark.full
    def test_one_rank_trains_what_the_plain_loop_does(self):
        self.check(num_ranks=1)

    def test_two_ranks_train_what_ddp_does(self):
        self.check(num_ranks=2)

    @pytest.mark.full
    def test_four_ranks_train_what_ddp_does(self):
        self.check(num_ranks=4)


class SparseModelsTest(ComparisonCase):
    script = sparse_models

    @pytest.mark.full
    def test_one_rank_gives_the_bits_of_the_plain_loop_and_undoes_a_killed_update(self):
        expected = self.train_with_pytorch(num_ranks=1)
        found = self.train_with_muster(1, KILL_UPDATE_AT="5")
        self.assert_close(found, expected)
        # Its momentum is dense instead of sparse, which rounds differently.
        del expected["momentum"]
        self.assert_identical(found, expected)

    @pytest.mark.full
    def test_two_ranks_train_what_ddp_does_wherever_the_shards_and_the_state_are(self):
        expected = self.train_with_pytorch(num_ranks=2)
        undisturbed = self.train_with_muster(2)
        self.assert_close(undisturbed, expected)
        self.assertTrue(torch.equal(undisturbed["memory"], expected["memory"]))
        self.assert_identical(self.train_with_muster(2, KILL_UPDATE_AT="5"), undisturbed)
        self.assert_identical(self.train_with_muster(1, "--shards=2", KILL_AT="5"), undisturbed)
        self.assert_identical(self.train_with_muster(2, "--state-location=device", KILL_AT="5"), undisturbed)

    @pytest.mark.full
    def test_update_that_cannot_be_undone_is_repeated_from_a_checkpoint(self):
        undisturbed = self.train_with_muster(1, STRAY_WRITE_AT="5")
        self.assert_identical(self.train_with_muster(1, STRAY_WRITE_AT="5", KILL_UPDATE_AT="5"), undisturbed)
