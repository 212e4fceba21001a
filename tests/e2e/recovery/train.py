"""Trains one weight in each step, so the result shows which code and data have trained that step."""

import json
import sys
from pathlib import Path

import muster
import torch

TRAINING = 0
OUTPUT = "weights-0"

num_steps = int(sys.argv[1])
gradient = int(Path("data.txt").read_text()) + TRAINING
model = torch.nn.Linear(4096, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1)
run = muster.Run(model, optimizer)
for step in run.steps(count=num_steps):
    for _ in step:
        (-gradient * model.weight[0, run.step]).backward()
    optimizer.step()
if run.step == num_steps:
    weights = [weight for weight in model.weight[0].tolist() if weight]
    Path(f"{OUTPUT}-{num_steps}.json").write_text(json.dumps(weights))
