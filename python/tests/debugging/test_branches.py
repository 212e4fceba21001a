"""Tests that a fork ends like its parent, and a rewind like a run that skipped the same steps from the start."""

import json
import os
import shutil

import pytest
from branch_case import BranchCase
from replay_case import TESTS, contents
from warm_python import warm_python


class EveryKind:
    def write_program(self, *arguments):
        command = json.dumps([os.environ.get("PYTHON_EXEC") or str(warm_python()), *arguments])
        self.write_job(f"program.command = {command}\ntrain.logical_shards = 2")

    @pytest.mark.full
    def test_built_in_model(self):
        parent, rewound = self.check_fork_and_rewind("workers.partition=segments")
        # The new setting must not affect step 6, which comes after the checkpoint.
        self.assertEqual(self.finish("d", "fork", "b", "d", "--step=6", '--set=train.skip_steps=["6..8"]'), rewound)
        self.assertEqual(self.finish("e", "fork", "a", "e", "--step=8", "--abandoned"), parent)
        self.assertEqual(self.finish("f", "fork", "b", "f", "--step=12"), parent)
        self.assertEqual(self.finish("a", "rewind", "a", "--to=2", "--from-start", "--clear-skips"), parent)

    def test_run(self):
        self.write_program("train.py", '{"epochs": 3}')
        self.check_fork_and_rewind()
        self.assert_refused("fork a x --step 4", "--same-outputs")
        with open(self.directory / "train.py", "a") as script:
            script.write("# An edit.\n")
        self.assert_refused("rewind a --to 4", "train.py in")
        self.finish("a", "rewind", "a", "--to=8", "--allow-changes")

    @pytest.mark.full
    def test_lightning(self):
        shutil.copy(TESTS / "debugging/branched_lightning.py", self.directory / "train.py")
        self.write_program("train.py")
        _, rewound = self.check_fork_and_rewind()
        outputs = contents(self.directory / "out")
        self.assertEqual(self.finish("d", "fork", "a", "d", "--step=4", "--", "other")[1], rewound[1])
        self.assertEqual(contents(self.directory / "out"), outputs)
        self.assertTrue((self.directory / "other/last.ckpt").exists())


class LocalTest(EveryKind, BranchCase):
    @pytest.mark.full
    def test_replica_group(self):
        self.write_program("train.py", '{"epochs": 3, "is_sharded": true}')
        self.check_fork_and_rewind("program.group_size=2")

    @pytest.mark.full
    def test_original_command_and_export_follow_a_rewind(self):
        folder = "checkpoint.folder=checkpoints"
        self.start("a", folder)
        self.muster("rewind", "a", "--to=4", "--skip=7..8", "--hold")
        self.assertRegex(self.muster("export", "a", "a.safetensors"), r"step 4\b")
        # A crash may come between the commit and the marks.
        for mark in self.directory.glob("checkpoints/*/*.abandoned"):
            mark.unlink()
        self.assert_refused("export a b.safetensors", "has gone back to step 4")
        rewound = self.start("a", folder)
        self.assertEqual(rewound, self.start("c", 'train.skip_steps=["7..8"]'))

        self.muster("rewind", "a", "--to=8", "--hold")
        shutil.rmtree(self.directory / "state")
        self.assertEqual(self.start("a", folder), rewound)
        self.assertIn("8..12", self.muster("ledger", "a"))

    @pytest.mark.full
    def test_branches_survive_a_move_and_the_removal_of_the_parent(self):
        parent = self.start("a")
        self.muster("fork", "a", "b", "--step=8", "--hold")
        self.muster("rewind", "a", "--to=4", "--hold")
        moved = (self.directory / "state").rename(self.directory / "moved")
        self.environment["MUSTER_STATE"] = str(moved)
        self.assertEqual(self.start("a"), parent)
        shutil.rmtree(moved / "train/a")
        self.assertEqual(self.start("b"), parent)
        self.assertIn("8..12", self.muster("ledger", "b"))


@pytest.mark.full
class ClusterTest(EveryKind, BranchCase):
    is_local = False

    def setUp(self):
        super().setUp()
        self.create_cluster(self.environment).up("--workers=2")

    def test_export_refuses_a_checkpoint_whose_rewind_the_log_has_lost(self):
        self.start("a")
        [description] = self.directory.glob("**/step-00000012-manifest-*")
        description.with_suffix(".json.abandoned").touch()
        self.assert_refused("export a a.safetensors", "abandoned by a rewind")
