"""A training loop with known delays, for ``muster bench``. Arguments such as ``data=20`` set them, in milliseconds."""

import os
import signal
import sys
import time
from pathlib import Path

import muster
import torch
from muster._reduction.resident import Resident

settings = {name: int(value) for name, value in (argument.split("=") for argument in sys.argv[1:])}


def delay(name):
    time.sleep(settings.get(name, 0) / 1000)


class Samples:
    def __len__(self):
        return 100

    def __getitem__(self, index):
        delay("data")
        return torch.ones(2)


class SlowToSave:
    def state_dict(self):
        delay("muster")
        return {}

    def load_state_dict(self, state):
        pass


def execute_slowly(resident, command, execute=Resident.execute):
    # After connecting, the rank's other commands copy the state for a checkpoint.
    delay("reduction" if command["name"] == "reduce" else "checkpoints")
    return execute(resident, command)


def measure(batch):
    delay("evaluation")
    return {"loss": 0.0}


Resident.execute = execute_slowly
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
run = muster.Run(model, optimizer, SlowToSave(), shards=2)
run.evaluate([0], measure, every=2)
for step in run.steps(Samples(), batch_size=2, count=settings.get("steps", 1000)):
    for samples in step:
        model(samples).mean().backward()
        delay("compute")
        if run.step == settings.get("killed_at") and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    if run.step == settings.get("fails_at"):
        raise OSError("a sample is unreadable")
    optimizer.step()
    delay("update")
    if run.step == 0:
        delay("warmup")
        run.export("model.safetensors")
Path("after-loop").touch()
