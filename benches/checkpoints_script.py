"""The program of ``checkpoints.py``. Its state is large, but its steps take almost no time or memory.

Each third step waits for a file with its number, so that the benchmark can measure between checkpoints.
"""

import sys
import time
from pathlib import Path
from typing import Any

import muster
import torch
from muster._tensors import memory
from torch import nn
from torch.utils.data import TensorDataset

NUM_TENSORS = 100

device = sys.argv[1]
num_bytes = int(sys.argv[2])
num_steps = int(sys.argv[3])
if device == "simulated":
    # Muster then handles CPU tensors as it does those on a GPU.
    memory._HOST_DEVICE_TYPE = "none"


class Ballast(torch.optim.Optimizer):
    """An optimizer that only holds state."""

    def step(self, closure: Any = None) -> Any:
        for parameter in self.param_groups[0]["params"]:
            if not self.state[parameter]:
                self.state[parameter]["values"] = torch.ones(num_bytes // 4 // NUM_TENSORS)


model = nn.Sequential(*(nn.Linear(1, 1, bias=False) for _ in range(NUM_TENSORS)))
optimizer = Ballast(model.parameters(), {"lr": 0.0})
nn.utils.vector_to_parameters(torch.ones(NUM_TENSORS), model.parameters())
run = muster.Run(model, optimizer, shards=2)
for step in run.steps(TensorDataset(torch.ones(2, 1)), 2, count=num_steps):
    for (inputs,) in step:
        model(inputs).mean().backward()
    optimizer.step()
    if run.step % 3 == 2:
        while not Path(str(run.step + 1)).exists():
            time.sleep(0.01)
