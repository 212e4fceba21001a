"""Tests that replays, forks and rewinds compute each kept step with the revision that trained it."""

import sys

import pytest
from revision_case import ClusterCase, LocalCase


class BothPlaces:
    python = sys.executable

    @pytest.mark.full
    def test_each_kept_step_is_recomputed_with_its_own_revision(self):
        self.start("1")
        self.edit("mse_loss", "l1_loss")
        self.edit("1", "3", "config.json")
        self.assertRegex(self.start("2"), "is at step 4, and since then config.json, train.py changed")
        self.assertEqual(self.revisions(), [(1, 4), (5, 8)])
        self.edit("l1_loss", "huber_loss")
        self.assertIn("7 steps: samples and gradient are bitwise identical", self.replay_train(7, "--from-start"))
        self.assertIn("step 7 differs", self.replay_train(7, "--from-start", "--current-code", code=1))

        self.assertIn("--allow-changes", self.muster("rewind", "train", "--to=6", "--from-start", code=2))
        self.finish("copy", "fork", "train", "copy", "--step=6", "--from-start", "--allow-changes", "--", "fork.txt")
        self.finish("train", "rewind", "train", "--to=6", "--from-start", "--allow-changes")
        self.assertEqual(self.revisions(), [(1, 4), (5, 6), (7, 8)])
        self.assertEqual(self.read("first.txt"), self.read("fork.txt"))
        self.assertIn("6 steps: samples and gradient are bitwise identical", self.replay_train(6, "--from-start"))
        self.assertIn("2 steps: samples and gradient are bitwise identical", self.replay_train(8))


class LocalTest(BothPlaces, LocalCase):
    pass


class ClusterTest(BothPlaces, ClusterCase):
    pass
