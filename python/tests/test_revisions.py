"""Tests that editing a program and running it again never gives or replaces the wrong result."""

import json
import shutil
import subprocess
import sys

from launcher import MUSTER
from replay_case import ReplayCase, contents

PROGRAM = """
import json, os, signal, sys
import muster, torch
import torch.nn.functional as F

torch.manual_seed(0)
x = torch.randn(32, 4)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
scale = json.load(open("config.json"))["scale"]
run = muster.Run(model, optimizer)
data = torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True))
for step in run.steps(data, batch_size=8, epochs=int(sys.argv[1])):
    for inputs, targets in step:
        if run.step == 5 and os.path.exists("edit"):
            os.replace("edit", "train.py")
            os.kill(os.getpid(), signal.SIGKILL)
        (scale * F.mse_loss(model(inputs), targets)).backward()
    optimizer.step()
if run.is_first:
    open(sys.argv[2] if sys.argv[2:] else "first.txt", "w").write(str(model.weight.tolist()))
"""


class RevisionCase(ReplayCase):
    def setUp(self):
        super().setUp()
        self.root = self.directory
        self.create_project("vision")

    def create_project(self, name):
        self.directory = self.root / name
        self.directory.mkdir()
        (self.directory / "train.py").write_text(PROGRAM)
        (self.directory / "config.json").write_text('{"scale": 1}')

    def edit(self, old, new, name="train.py"):
        path = self.directory / name
        self.assertIn(old, path.read_text())
        path.write_text(path.read_text().replace(old, new))

    def read(self, name):
        return (self.directory / name).read_text()

    def revisions(self, job="train"):
        revisions = json.loads(self.muster("show", job, "--json"))["revisions"]
        return [(revision["first_step"], revision["last_step"]) for revision in revisions]


class BothPlaces:
    def test_finished_job_gives_its_weights_only_to_code_that_trains_the_same(self):
        self.start("2")
        self.edit("first.txt", "second.txt")
        self.assertRegex(self.start("2"), "warning: nothing was trained.* train.py changed")
        self.assertEqual(self.read("second.txt"), self.read("first.txt"))

        self.edit("second.txt", "third.txt")
        for old, new, name in (("mse_loss", "l1_loss", "train.py"), ("1", "2", "config.json")):
            self.edit(old, new, name)
            self.assertRegex(self.start("2", code=2), f"{name}.* changed. Step . now has another gradient.*--fresh")
            self.edit(new, old, name)
        self.assertFalse((self.directory / "third.txt").exists())
        self.assertEqual(json.loads(self.muster("show", "train", "--json"))["state"], "completed")
        self.assertEqual(self.revisions(), [(1, 8)])

    def test_each_kept_step_is_recomputed_with_its_own_revision(self):
        self.start("1")
        self.edit("mse_loss", "l1_loss")
        self.edit("1", "3", "config.json")
        self.assertRegex(self.start("2"), "resumes after step 4, and since then config.json, train.py changed")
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

    def test_second_project_trains_its_own_job_and_cannot_replace_the_first(self):
        self.start("1")
        self.create_project("speech")
        self.assertIn("vision", self.start("1", "--name=train", "--fresh", code=2))
        self.start("2")
        self.assertEqual(self.revisions(), [(1, 8)])
        self.directory = self.directory.rename(self.root / "audio")
        self.assertIn("resumes after step 8", self.start("3"))
        self.assertIn("step 12", self.muster("export", "train", "a.safetensors"))
        self.directory = self.root
        self.assertRegex(self.muster("export", "train", "b.safetensors"), r"(?s)project in \S*/vision.*step 4")

        self.directory = shutil.copytree(self.root / "vision", self.root / "clone")
        self.assertIn("resumes after step 4", self.start("2", "--take-over"))

    def replay_train(self, step, *flags, **options):
        return self.muster("replay", "train", f"--step={step}", *flags, **options)

    @staticmethod
    def command(epochs):
        # The saved code is selected when an interpreter starts.
        return "--shards=2", "--set=checkpoint.keep=1", "--", sys.executable, "train.py", epochs


class LocalTest(BothPlaces, RevisionCase):
    def start(self, epochs, *flags, **options):
        return self.muster("run", "--detect-ms=20000", *flags, *self.command(epochs), **options)

    def finish(self, _job, command, *arguments):
        self.muster(command, "--detect-ms=20000", "--workers=1", *arguments)

    def test_program_that_restarts_after_an_edit_runs_the_code_of_its_run(self):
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


class ClusterTest(BothPlaces, RevisionCase):
    def setUp(self):
        super().setUp()
        command = [MUSTER, "up", "--workers=1", "--port=0", "--json"]
        cluster = self.enterContext(subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE))
        self.addCleanup(cluster.terminate)
        self.assertIn(b"coordinator", cluster.stdout.readline())

    def start(self, epochs, *flags, code=0):
        output = self.muster("submit", *flags, *self.command(epochs), code=code)
        return output if code else output + self.muster("wait", "train")

    def finish(self, job, *arguments):
        self.muster(*arguments)
        self.muster("wait", job)
