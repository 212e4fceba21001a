"""The base class of the tests that use ``muster run`` as a person would: without ``--shards``, on a short script."""

import json

from replay_case import ReplayCase
from warm_python import warm_python

_SCRIPT = """
import os, signal, sys
def note(name, text=""):
    with open(name, "a") as file:
        print(text, file=file)
def once(name):
    is_due = not os.path.exists(name)
    note(name)
    return is_due
note("starts")
{before_import}
import muster, torch
{setup}
x = torch.linspace(-1, 1, 128).reshape(32, 4).mul(9).sin()
model = torch.nn.Sequential(torch.nn.Dropout(0.3), torch.nn.Linear(4, 1))
model.load_state_dict({{"1.weight": torch.full((1, 4), 0.2), "1.bias": torch.zeros(1)}})
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
epochs = int(os.environ.get("EPOCHS", 1))
schedules = [{schedule}]
run = muster.Run(model, optimizer, *schedules, {options})
{before_loop}
for step in run.steps(torch.utils.data.TensorDataset(x), batch_size=8, epochs=epochs):
    for (inputs,) in step:
        {inner}
        model(inputs).square().mean().backward()
    {outer}
    optimizer.step()
    for schedule in schedules:
        schedule.step()
if run.is_first:
    note("weights", model[1].weight.tolist())
"""
_PARTS = ("before_import", "setup", "schedule", "options", "before_loop", "inner", "outer")

KILL_IN_STEP_3 = 'if run.step == 2 and run.is_first and once("killed"): os.kill(os.getpid(), signal.SIGKILL)'


class EverydayCase(ReplayCase):
    def write(self, **parts):
        """Write a script of four steps per epoch. Its initial weights do not depend on the seed."""
        (self.directory / "train.py").write_text(_SCRIPT.format_map(dict.fromkeys(_PARTS, "") | parts))

    def command(self, *flags, arguments=()):
        return "run", "--detect-ms=20000", *flags, "--", warm_python(), "train.py", *arguments

    def start(self, *flags, arguments=(), **options):
        return self.muster(*self.command(*flags, arguments=arguments), **options)

    def take(self, name):
        """Return the lines that the script has noted under a name, and delete them."""
        path = self.directory / name
        lines = path.read_text().splitlines()
        path.unlink()
        return lines

    def events(self, kind, job="train"):
        events = map(json.loads, self.muster("logs", job, "--events", "--json").splitlines())
        return [event for event in events if event["event"] == kind]
