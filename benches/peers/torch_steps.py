"""Print the time of each step in milliseconds for DistributedDataParallel over gloo, with one thread per rank.

python benches/peers/torch_steps.py mlp|cnn|gpt RANKS BATCH STEPS
"""

import os
import sys
import tempfile
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch_gpu import Block


class Gpt(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.wte, self.wpe = (nn.Parameter(0.02 * torch.randn(rows, 256)) for rows in (256, 128))
        self.blocks = nn.Sequential(*(Block(width=256, heads=8) for _ in range(4)), nn.LayerNorm(256))

    def forward(self, tokens: Tensor) -> Tensor:
        return F.linear(self.blocks(F.embedding(tokens, self.wte) + self.wpe), self.wte).flatten(0, 1)


def build(family: str) -> nn.Module:
    if family == "gpt":
        return Gpt()
    if family == "mlp":
        hidden = [nn.Linear(784, 1024), nn.ReLU(), nn.Linear(1024, 1024), nn.ReLU()]
        return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(1024, 10))
    maps = [nn.Sequential(nn.Conv2d(*sizes, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)) for sizes in ((1, 32), (32, 64))]
    return nn.Sequential(*maps, nn.Flatten(), nn.Linear(64 * 49, 128), nn.ReLU(), nn.Linear(128, 10))


def train(rank: int, store: str, family: str, ranks: int, batch: int, steps: int) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=ranks)
    model = nn.parallel.DistributedDataParallel(build(family))
    optimizer = torch.optim.AdamW(model.parameters())
    local_batch = batch // ranks
    for _ in range(steps):
        if family == "gpt":
            samples = torch.randint(26, (local_batch, 128))
            labels = torch.randint(26, (local_batch * 128,))
        else:
            samples = torch.rand(local_batch, 1, 28, 28)
            labels = torch.randint(10, (local_batch,))
        started_at = time.perf_counter()
        optimizer.zero_grad()
        F.cross_entropy(model(samples), labels).backward()
        optimizer.step()
        if rank == 0:
            print((time.perf_counter() - started_at) * 1e3, flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    with tempfile.TemporaryDirectory() as folder:
        arguments = (f"{folder}/store", sys.argv[1], *map(int, sys.argv[2:]))
        torch.multiprocessing.start_processes(train, arguments, int(sys.argv[2]), start_method="fork")
