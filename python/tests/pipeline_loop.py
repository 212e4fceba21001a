"""A training program with three phases, each on a different kind of data source.

The second phase takes two steps (rounds) per batch, and every epoch ends with an evaluation. KILLS lists the points and
steps at which the program crashes.
"""

import hashlib
import json
import os
import signal
from pathlib import Path

import muster
import torch
from loops import DATA, INPUTS, LABELS, classify
from restart_simulation import flat_weights
from test_streams import Resumable, Shuffled, per_shard
from torch import nn
from torch.utils.data import DataLoader

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.2), nn.Linear(8, 3))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
run = muster.Run(model, optimizer, shards=4)
run.state["losses"] = []


def kill_point(place):
    """Kill this program, if a kill at this place and step is planned and has not happened yet."""
    name = f"{place}-{run.step}"
    if name in os.environ.get("KILLS", "").split():
        try:
            Path(name).touch(exist_ok=False)
        except FileExistsError:
            return
        os.kill(os.getpid(), signal.SIGKILL)


class Evaluator:
    num_chunks = 4
    num_samples = 16

    def compute(self, chunk):
        kill_point("evaluate")
        return classify(model, *DATA[4 * chunk : 4 * chunk + 4]).item()

    def combine(self, losses):
        return {"loss": sum(losses) / 4}

    def finish(self, metrics):
        run.state["losses"].append(metrics["loss"])
        optimizer.param_groups[0]["lr"] *= 0.9
        kill_point("finish")


run._loop.set_evaluator(Evaluator())
phases = [
    run.steps(DataLoader(range(16), 7, shuffle=True), epochs=2, micro_batch_size=1),
    run.steps(DataLoader(Shuffled(range(16)), 6), epochs=1, rounds=("a", "b")),
    run.steps(per_shard(Resumable), epochs=int(os.environ.get("EPOCHS", 2))),
]
for phase in phases:
    for step in phase:
        for rows in step:
            kill_point("forward")
            classify(model, INPUTS[rows], LABELS[rows]).backward()
        optimizer.step()
        kill_point("update")
        if step.ends_epoch:
            run.request_evaluation()
    if phase is not phases[-1]:
        model[2].bias.data += 0.1
if run.is_first:
    digest = hashlib.sha256(flat_weights(model).numpy().tobytes()).hexdigest()
    Path("result").write_text(json.dumps([digest, run.step, run.state["losses"]]))
