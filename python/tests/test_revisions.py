"""Tests that editing a program and running it again never gives or replaces the wrong result.

``debugging/test_revisions.py`` has the long tests.
"""

import json
import shutil
import sys

import pytest
from replay_case import contents
from revision_case import PROGRAM, ClusterCase, LocalCase


class BothPlaces:
    def test_finished_job_gives_its_weights_only_to_code_that_trains_the_same(self):
        self.start("2")
        self.edit("first.txt", "second.txt")
        self.assertIn("running the code after its loop again, because train.py changed", self.start("2"))
        self.assertEqual(self.read("second.txt"), self.read("first.txt"))

        self.edit("second.txt", "third.txt")
        for old, new, name in (("mse_loss", "l1_loss", "train.py"), ("1", "2", "config.json")):
            self.edit(old, new, name)
            self.assertRegex(self.start("2", code=2), f"{name}.* changed. Step . now has another gradient.*--fresh")
            self.edit(new, old, name)
        self.assertFalse((self.directory / "third.txt").exists())
        self.assertEqual(json.loads(self.muster("show", "train", "--json"))["state"], "completed")
        self.assertEqual(self.revisions(), [(1, 8)])

    def test_second_project_trains_its_own_job_and_cannot_replace_the_first(self):
        self.start("1")
        self.create_project("speech")
        self.assertIn("vision", self.start("1", "--name=train", "--fresh", code=2))
        self.start("2")
        self.assertEqual(self.revisions(), [(1, 8)])
        self.directory = self.directory.rename(self.root / "audio")
        self.assertIn("is at step 8", self.start("3"))
        self.assertIn("step 12", self.muster("export", "train", "a.safetensors"))
        self.directory = self.root
        self.assertRegex(self.muster("export", "train", "b.safetensors"), r"(?s)project in \S*/vision.*step 4")

        self.directory = shutil.copytree(self.root / "vision", self.root / "clone")
        self.assertIn("is at step 4", self.start("2", "--take-over"))


class LocalTest(BothPlaces, LocalCase):
    @pytest.mark.full
    def test_rewind_with_edited_code_keeps_the_steps_of_earlier_revisions(self):
        self.python = sys.executable
        self.start("1")
        self.edit("mse_loss", "l1_loss")
        self.edit("1", "3", "config.json")
        self.assertRegex(self.start("2"), "is at step 4, and since then config.json, train.py changed")
        self.edit("l1_loss", "huber_loss")
        self.assertIn("--allow-changes", self.muster("rewind", "train", "--to=6", "--from-start", code=2))
        # This fails unless its replay of steps 1 to 6 gives their recorded gradients.
        self.finish("train", "rewind", "train", "--to=6", "--from-start", "--allow-changes")
        self.assertEqual(self.revisions(), [(1, 4), (5, 6), (7, 8)])

    @pytest.mark.full
    def test_program_of_unknown_length_is_refused_only_if_no_step_is_left(self):
        stream = "muster.Stream(lambda shard, count: (data[i : i + 4] for i in range(4 * shard, 32, 4 * count)))"
        self.edit("run.steps(data, batch_size=8", f"run.steps({stream}")
        self.start("1")
        self.edit("mse_loss", "l1_loss")
        self.assertIn("Step 1 now has another gradient", self.start("1", code=2))
        self.assertIn("is at step 4", self.start("2"))
        self.assertEqual(self.revisions(), [(1, 4), (5, 8)])

    @pytest.mark.full
    def test_program_that_restarts_after_an_edit_runs_the_code_of_its_run(self):
        self.python = sys.executable
        self.start("2", "--name=undisturbed")
        expected = self.read("first.txt")
        (self.directory / "edit").write_text(PROGRAM.replace("mse_loss", "l1_loss"))
        self.start("2")
        self.assertIn("l1_loss", self.read("train.py"))
        self.assertEqual(self.read("first.txt"), expected)

    def test_checkpoint_of_another_machine_names_the_changes(self):
        folder = f"--set=checkpoint.folder={self.root / 'shared'}"
        self.start("1", folder)
        before = contents(self.root / "shared")
        self.edit("mse_loss", "l1_loss")
        output = self.start("1", folder, MUSTER_STATE=str(self.root / "other-state"))
        self.assertRegex(output, "warning: .* train.py changed; .* gets the old weights")
        self.assertEqual(contents(self.root / "shared"), before)


@pytest.mark.full
class ClusterTest(BothPlaces, ClusterCase):
    pass
