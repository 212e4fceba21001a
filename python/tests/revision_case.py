"""The base classes of the tests that edit a program and run it again, locally and on a cluster."""

import json

from replay_case import ReplayCase
from warm_python import warm_python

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
    # The saved code is selected when an interpreter starts, so the tests that need it name a real one.
    python = None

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

    def command(self, epochs):
        return "--shards=2", "--set=checkpoint.keep=1", "--", self.python or warm_python(), "train.py", epochs

    def replay_train(self, step, *flags, **options):
        return self.muster("replay", "train", f"--step={step}", *flags, **options)


class LocalCase(RevisionCase):
    def start(self, epochs, *flags, **options):
        return self.muster("run", "--detect-ms=20000", *flags, *self.command(epochs), **options)

    def finish(self, _job, command, *arguments):
        self.muster(command, "--detect-ms=20000", "--nproc=1", *arguments)


class ClusterCase(RevisionCase):
    def setUp(self):
        super().setUp()
        self.create_cluster(self.environment).up("--workers=1")

    def start(self, epochs, *flags, code=0):
        output = self.muster("submit", *flags, *self.command(epochs), code=code)
        return output if code else output + self.muster("wait", "train")

    def finish(self, job, *arguments):
        self.muster(*arguments)
        self.muster("wait", job)
