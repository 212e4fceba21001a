"""A loop on the simulated device, whose kernels take a known time after their launch has returned.

A shard takes 200 ms on rank 0 and 20 ms on other ranks, and an update takes 50 ms.
"""

import os
import sys

import muster
import torch

sys.path.append(os.path.dirname(__file__))
from simulated_device import DEVICE, stream

model = torch.nn.Linear(2, 1).to(DEVICE)
optimizer = torch.optim.SGD(model.parameters(), 0.1, foreach=False)
run = muster.Run(model, optimizer, shards=2)
for step in run.steps(count=6):
    for _ in step:
        model(torch.ones(2).to(DEVICE)).sum().backward()
        stream.launch(seconds=0.2 if run.is_first else 0.02)
    optimizer.step()
    stream.launch(seconds=0.05)
