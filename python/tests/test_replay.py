"""Tests ``muster replay`` on a small program. ``debugging/test_replays.py`` has the long tests."""

import subprocess
import sys

from replay_case import TESTS, ReplayCase, contents

FILE_OPERATIONS = """
import os, runpy, shutil, sqlite3, sys, tempfile
from pathlib import Path

runpy.run_path(sys.argv[1])["Overlay"](sys.argv[2], []).install()
with open("train.py", mode="a") as file:
    file.write("more")
assert Path("train.py").read_text().endswith("\\nmore")
shutil.copytree("out", "copy")
Path("out/new").touch()
assert sorted(os.listdir("out")) == ["deep", "new"]
os.rename("out", "old")
assert Path("old/deep/model").read_text() == Path("copy/deep/model").read_text() == "weights"
shutil.rmtree("other")
assert not os.path.exists("out/deep/model") and not os.path.exists("other")
os.makedirs("other/deep")
assert os.listdir("other/deep") == []
with tempfile.NamedTemporaryFile(dir="other") as file:
    assert os.path.exists(file.name)
sqlite3.connect("runs.db").execute("create table runs (name)")
os.remove("train.py")
assert sorted(path.name for path in Path().glob("*")) == ["copy", "old", "other", "runs.db"]
"""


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
        self.assertRegex(self.replay(8, code=2), "train.py in .* changed after job job ran")

    def test_program_sees_its_own_changes_to_files_but_the_originals_stay(self):
        for name in ("out", "other"):
            (self.directory / name / "deep").mkdir(parents=True)
            (self.directory / name / "deep/model").write_text("weights")
        before, overlay = contents(self.directory), TESTS.parent / "muster/_replay/overlay.py"
        subprocess.run([sys.executable, "-Sc", FILE_OPERATIONS, overlay, self.folder()], cwd=self.directory, check=True)
        self.assertEqual(contents(self.directory), before)
