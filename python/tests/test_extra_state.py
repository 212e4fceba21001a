"""The extra state of modules, and the average of ``ema_pytorch``, survive a kill."""

import os
import subprocess
from subprocess import PIPE, STDOUT

import pytest
from launcher import MUSTER
from warm_python import warm_python

PROGRAM = """
import os, signal, sys
import muster, torch

class Warmup(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.updates = 0
        self.total = torch.zeros(2)
    def get_extra_state(self):
        return {"updates": self.updates, "total": self.total}
    def set_extra_state(self, state):
        vars(self).update(state)
    def forward(self, x):
        self.updates += "forward" in sys.argv
        return x * min(1, (1 + self.updates) / 8)

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 4), Warmup())
averages = []
if "average" in sys.argv:
    from ema_pytorch import EMA
    averages.append(EMA(model, beta=0.9, update_after_step=1, update_every=1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = muster.Run(model, optimizer, *averages)
for step in run.steps(torch.randn(32, 4), batch_size=8, epochs=2):
    for x in step:
        (model(x) - x).pow(2).mean().backward()
        if run.step == 5 and os.path.exists("crash"):
            os.remove("crash")
            os.kill(os.getpid(), signal.SIGKILL)
    optimizer.step()
    model[1].updates += 1
    model[1].total += run.step
    for average in averages:
        average.update()
models = [model, *(average.ema_model for average in averages)]
print("result", model[1].get_extra_state(), [each[0].weight.tolist() for each in models])
"""


def train(folder, *arguments, is_killed=False):
    folder.mkdir()
    (folder / "train.py").write_text(PROGRAM)
    if is_killed:
        (folder / "crash").touch()
    command = [MUSTER, "run", "--shards=2", "--detect-ms=20000", "--", warm_python(), "train.py", *arguments]
    variables = os.environ | {"MUSTER_STATE": str(folder / "state")}
    result = subprocess.run(command, cwd=folder, env=variables, stdout=PIPE, stderr=STDOUT, text=True, timeout=240)
    assert result.returncode == 0, result.stdout
    assert not (folder / "crash").exists()
    return next(line for line in result.stdout.splitlines() if line.startswith("result")), result.stdout


@pytest.mark.full
@pytest.mark.parametrize("variation", ["plain", "average"])
def test_kill_changes_nothing(tmp_path, variation):
    if variation == "average":
        pytest.importorskip("ema_pytorch")
    expected, _ = train(tmp_path / "undisturbed", variation)
    actual, output = train(tmp_path / "killed", variation, is_killed=True)
    assert "{'updates': 8, 'total': tensor([28., 28.])}" in actual
    assert actual == expected
    assert "warning:" not in output


def test_extra_state_that_changes_in_the_inner_loop_is_named(tmp_path):
    _, output = train(tmp_path / "job", "forward")
    assert output.count("warning: the result of Warmup.get_extra_state() is not saved") == 1
