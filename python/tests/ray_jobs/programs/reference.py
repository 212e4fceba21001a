"""Trains the example's model in one process, without Ray. Usage: reference.py NUM_RANKS OUTPUT."""

import sys

import torch
import torch.nn.functional as F
from torch import nn

num_ranks = int(sys.argv[1])
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
for step in range(200):
    optimizer.zero_grad()
    for rank in range(num_ranks):
        points = torch.randn(64, 2, generator=torch.Generator().manual_seed(step * num_ranks + rank))
        loss = F.cross_entropy(model(points), (points.norm(dim=1) > 1).long())
        (loss / num_ranks).backward()
    optimizer.step()
torch.save(model.state_dict(), sys.argv[2])
