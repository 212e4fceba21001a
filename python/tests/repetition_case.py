"""The base class of the tests that repeat a command, with a project that has its code in ``src``."""

import json
import os

from replay_case import ReplayCase
from warm_python import warm_python

PROGRAM = """
import json, os, signal, sys
import muster, torch
from lab.losses import error

class Rows:
    def __len__(self):
        return 16

    def __getitem__(self, index):
        return x[index], torch.tensor([float(open("labels.txt").read().split()[index])])

print("top of the script")
torch.manual_seed(0)
x = torch.randn(16, 4)
config = json.load(open("sft.json"))
penalty = float(os.environ.get("PENALTY", 0))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=config["lr"])
run = muster.Run(model, optimizer)
# These tests need a variable that is lost, as a long list is.
muster_local = ["curve"]
curve = []
for step in run.steps(Rows(), batch_size=4, epochs=int(sys.argv[1])):
    for inputs, targets in step:
        if run.step == 2 and os.path.exists("../crash.sh"):
            os.system("sh ../crash.sh; rm ../crash.sh")
            os.kill(os.getpid(), signal.SIGKILL)
        loss = error(model(inputs) - targets) + penalty * model.weight.abs().sum()
        loss.backward()
    optimizer.step()
    curve.append(run.step)
    # end of the step
import report
run.export("model.safetensors")
torch.save(curve, "curve.pt")
report.write(curve)
print("steps in this process:", len(curve))
"""

REPORT = """
def write(curve):
    with open("curve.txt", "w") as file:
        print(curve, file=file)
"""

FILES = {
    "experiments/train.py": PROGRAM,
    "experiments/report.py": REPORT,
    "experiments/plot.py": "",
    "experiments/sft.json": '{"lr": 0.05}',
    "experiments/labels.txt": "1 " * 16,
    "src/lab/__init__.py": "",
    "src/lab/losses.py": "def error(difference): return difference.pow(2).mean()",
}


class RepetitionCase(ReplayCase):
    def setUp(self):
        super().setUp()
        self.root = self.directory
        for name, text in FILES.items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)
        self.directory = self.root / "experiments"
        self.environment["PYTHONPATH"] += f":{self.root / 'src'}"
        # An edit within a second that keeps the size would not renew the bytecode.
        self.environment["PYTHONDONTWRITEBYTECODE"] = "1"

    def edit(self, name, old, new):
        path = self.directory / name
        self.assertIn(old, path.read_text())
        path.write_text(path.read_text().replace(old, new, 1))

    def files(self):
        """Return the contents and the modification time of each file in the program's folder."""
        paths = [path for path in self.directory.rglob("*") if path.is_file()]
        return {str(path.relative_to(self.directory)): (path.read_bytes(), path.stat().st_mtime_ns) for path in paths}

    def copies(self, name):
        return sorted(path.read_text() for path in self.directory.glob(f"muster-replaced/*/{name}"))

    def state(self):
        return json.loads(self.muster("show", "train", "--json"))["state"]

    def command(self, epochs, arguments):
        return "--shards=2", "--", warm_python(), "train.py", str(epochs), *arguments

    def start(self, *flags, epochs=1, arguments=(), **options):
        return self.muster("run", "--detect-ms=20000", *flags, *self.command(epochs, arguments), **options)


class ClusterRepetitionCase(RepetitionCase):
    def setUp(self):
        super().setUp()
        self.create_cluster(self.environment).up("--workers=1")

    def submit(self, *flags, epochs=1, arguments=(), code=0):
        return self.muster("submit", "--name=train", *flags, *self.command(epochs, arguments), code=code)

    def start(self, *flags, code=0, **options):
        return self.submit(*flags, **options) + self.muster("wait", "train", code=code)

    def checkpoint_steps(self):
        paths = (self.root / "state").rglob("step-*")
        return {int(os.path.basename(path).split("-")[1].split(".")[0]) for path in paths}
