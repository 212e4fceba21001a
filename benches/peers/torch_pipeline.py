"""Train a two-stage GPT with torch.distributed.pipelining (1F1B, gloo), for comparison with Muster.

RANK=0 python torch_pipeline.py STORE LAYERS HEADS WIDTH CONTEXT BATCH SHARDS STEPS

The model matches Muster's `gpt` family with byte tokens, and trains with AdamW and one thread per rank. STORE is the
rendezvous file. Rank 0 prints the time of each step in milliseconds.
"""

import os
import sys
import time

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch_gpu import Block

VOCABULARY = 256


class Stage(nn.Module):
    """One stage: the embedding and the first blocks, or the remaining blocks and the head. Both hold the tied table."""

    def __init__(self, is_first: bool, layers: int, heads: int, width: int, context: int) -> None:
        super().__init__()
        self.wte = nn.Parameter(0.02 * torch.randn(VOCABULARY, width))
        self.wpe = nn.Parameter(0.02 * torch.randn(context, width)) if is_first else None
        self.blocks = nn.Sequential(*(Block(width, heads) for _ in range(layers // 2)))
        self.ln_f = nn.Identity() if is_first else nn.LayerNorm(width)

    def forward(self, x: Tensor) -> Tensor:
        if self.wpe is not None:
            return self.blocks(F.embedding(x, self.wte) + self.wpe)
        return F.linear(self.ln_f(self.blocks(x)), self.wte)


def compute_loss(logits: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(logits.flatten(0, 1), targets.flatten())


def main() -> None:
    layers, heads, width, context, batch, shards, steps = map(int, sys.argv[2:])
    rank = int(os.environ["RANK"])
    torch.set_num_threads(1)
    torch.manual_seed(0)
    dist.init_process_group("gloo", init_method=f"file://{sys.argv[1]}", rank=rank, world_size=2)
    tokens = torch.randint(VOCABULARY, (batch, context + 1))
    stage = Stage(rank == 0, layers, heads, width, context)
    schedule = Schedule1F1B(PipelineStage(stage, rank, 2, torch.device("cpu")), shards, loss_fn=compute_loss)
    optimizer = torch.optim.AdamW(stage.parameters(), fused=True)
    for _ in range(steps):
        started_at = time.perf_counter()
        optimizer.zero_grad()
        if rank == 0:
            schedule.step(tokens[:, :-1].contiguous())
        else:
            schedule.step(target=tokens[:, 1:].contiguous())
        assert stage.wte.grad is not None
        dist.all_reduce(stage.wte.grad)
        optimizer.step()
        if rank == 0:
            print((time.perf_counter() - started_at) * 1e3, flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
