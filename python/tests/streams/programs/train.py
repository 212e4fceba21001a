"""Trains for two epochs on one of the streams, and saves the weights and the samples of each epoch."""

import os
import signal
import sys
from pathlib import Path

import muster
import streams
import torch

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run = muster.Run(model, optimizer, shards=2)
run.state["epochs"] = [[], []]
streams.READS.touch()
for step in run.steps(getattr(streams, sys.argv[1])(), epochs=2):
    for numbers in step:
        (model(numbers[:, None] / streams.LENGTH) - 1).square().mean().backward()
        step.gather(numbers=numbers)
    optimizer.step()
    run.state["epochs"][step.epoch] += step.gathered["numbers"].tolist()
    with open(streams.READS.with_suffix(".totals"), "a") as file:
        print(streams.READS.stat().st_size, file=file)
    if run.is_first and (kill := Path(os.environ["STREAM_FAULTS"], f"kill at {run.step}")).exists():
        kill.unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    if run.is_first and (failure := Path(os.environ["STREAM_FAULTS"], f"fail at {run.step}")).exists():
        failure.unlink()
        raise RuntimeError("planned failure")
if run.is_first:
    torch.save((model.state_dict(), run.state["epochs"]), "result.pt")
