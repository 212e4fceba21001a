"""With default flags, a loop trains what it would train alone or under DDP, whatever its loss is."""

import os
import subprocess

import many_losses
import torch
from launcher import TIMEOUT_S, LauncherTest
from warm_python import warm_python

# Only the order in which the ranks' float32 gradients are added differs. Eight shards differ by at least 1e-3.
TOLERANCE = 1e-5


class LikeDdpTest(LauncherTest):
    def train_with_pytorch(self, num_ranks):
        folder = self.folder()
        command = [warm_python(), many_losses.__file__, "plain" if num_ranks == 1 else "ddp"]
        environment = os.environ | {"WORLD_SIZE": str(num_ranks), "GLOO_SOCKET_IFNAME": "lo"}
        processes = [
            subprocess.Popen(command, cwd=folder, env=environment | {"RANK": str(rank)}) for rank in range(num_ranks)
        ]
        for process in processes:
            self.addCleanup(process.kill)
        self.assertEqual([process.wait(TIMEOUT_S) for process in processes], [0] * num_ranks)
        return torch.load(folder / "changes.pt")

    def train_with_muster(self, num_ranks, **variables):
        folder = self.folder()
        command = [warm_python(), many_losses.__file__, "muster"]
        launcher = self.launch(folder, f"--nproc={num_ranks}", command=command, **variables)
        self.assertEqual(launcher.wait(), 0, launcher.read())
        self.assertEqual((folder / "killed").exists(), "KILL_AT" in variables)
        return torch.load(folder / "changes.pt")

    def check(self, num_ranks):
        expected = self.train_with_pytorch(num_ranks)
        undisturbed = self.train_with_muster(num_ranks)
        killed = self.train_with_muster(num_ranks, KILL_AT="5")
        self.assertGreaterEqual(len(expected), 12)
        errors = {name: float((undisturbed[name] - change).norm() / change.norm()) for name, change in expected.items()}
        self.assertEqual({name: error for name, error in errors.items() if not error < TOLERANCE}, {})
        self.assertEqual([name for name in expected if not torch.equal(killed[name], undisturbed[name])], [])

    def test_one_rank_trains_what_the_plain_loop_does(self):
        self.check(num_ranks=1)

    def test_two_ranks_train_what_ddp_does(self):
        self.check(num_ranks=2)

    def test_four_ranks_train_what_ddp_does(self):
        self.check(num_ranks=4)
