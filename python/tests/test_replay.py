"""Tests ``muster replay`` on a small program. ``debugging/test_replays.py`` has the long tests."""

from replay_case import ReplayCase


class ReplayTest(ReplayCase):
    def test_step_is_reproduced_and_debugged_without_changing_the_job(self):
        self.train("--shards=4")
        report = self.assert_exact(8, "--shard=2")
        self.assertEqual(report["from_step"], 6)
        output = self.replay(8, "--pdb", "--shard=2", typed="p rows.tolist()\nc\n")
        self.assertIn("-> loss = F.cross_entropy(model(features), labels)", output)
        self.assertIn(str(report["shards"][0]["samples"]), output)
        self.assertIn("2 steps: samples and gradient are bitwise identical", output)

        self.assertIn("choose a step from 1 to 8", self.replay(9, code=2))
        self.assertIn("has 4 shards", self.replay(8, "--shard=4", code=2))
        self.assertIn("different training data", self.replay(8, code=2, SHIFT="1"))
        (self.directory / "train.py").write_text("")
        self.assertIn("cannot replay step 7", self.replay(7, "--current-code", code=2))
