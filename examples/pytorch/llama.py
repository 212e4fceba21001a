"""Train a small Llama on bytes of text, sharded with FSDP2 and optionally tensor parallelism.

muster run --nproc 2 --group-size 2 llama.py
muster run --name tensor --nproc 4 --group-size 4 llama.py --tensor-parallel 2
"""

import argparse
import os
from pathlib import Path

import muster
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Replicate, Shard
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    PrepareModuleInput,
    RowwiseParallel,
    SequenceParallel,
    parallelize_module,
)

HEAD_WIDTH, NUM_TOKENS = 16, 256


def with_positions(heads: Tensor) -> Tensor:
    """Apply rotary position embeddings."""
    frequencies = 10_000 ** (torch.arange(0, HEAD_WIDTH, 2, device=heads.device) / -HEAD_WIDTH)
    angles = torch.outer(torch.arange(heads.shape[2], device=heads.device), frequencies).repeat(1, 2)
    first, second = heads.chunk(2, dim=-1)
    return heads * angles.cos() + torch.cat([-second, first], dim=-1) * angles.sin()


class Attention(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.inputs = nn.Linear(width, 3 * width, bias=False)
        self.output = nn.Linear(width, width, bias=False)

    def forward(self, hidden: Tensor) -> Tensor:
        # Each head's query, key and value are adjacent, so tensor parallelism splits the layer by head.
        heads = self.inputs(hidden).unflatten(2, (-1, 3 * HEAD_WIDTH)).transpose(1, 2)
        query, key, value = heads.chunk(3, dim=-1)
        mixed = F.scaled_dot_product_attention(with_positions(query), with_positions(key), value, is_causal=True)
        return self.output(mixed.transpose(1, 2).flatten(2))


class FeedForward(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.inputs = nn.Linear(width, 6 * width, bias=False)
        self.output = nn.Linear(3 * width, width, bias=False)

    def forward(self, hidden: Tensor) -> Tensor:
        gate, value = self.inputs(hidden).unflatten(-1, (-1, 2, HEAD_WIDTH // 2)).unbind(-2)
        return self.output((F.silu(gate) * value).flatten(-2))


class Residual(nn.Module):
    def __init__(self, width: int, body: nn.Module) -> None:
        super().__init__()
        self.norm, self.body = nn.RMSNorm(width), body

    def forward(self, hidden: Tensor) -> Tensor:
        return hidden + self.body(self.norm(hidden))


class Llama(nn.Module):
    def __init__(self, width: int, num_layers: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(NUM_TOKENS, width)
        self.blocks = nn.Sequential(*(Residual(width, kind(width)) for kind in [Attention, FeedForward] * num_layers))
        self.norm = nn.RMSNorm(width)
        self.head = nn.Linear(width, NUM_TOKENS, bias=False)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.norm(self.blocks(self.embedding(tokens))))


def shard(model: Llama, data_mesh: DeviceMesh, tensor_mesh: DeviceMesh | None = None) -> None:
    """Shard the model in place. This is plain PyTorch."""
    if tensor_mesh is not None and tensor_mesh.size() > 1:
        plan = {
            "embedding": RowwiseParallel(input_layouts=Replicate(), output_layouts=Shard(1)),
            "blocks.*.norm": SequenceParallel(),
            "blocks.*.body": PrepareModuleInput(input_layouts=Shard(1), desired_input_layouts=Replicate()),
            "blocks.*.body.inputs": ColwiseParallel(),
            "blocks.*.body.output": RowwiseParallel(output_layouts=Shard(1)),
            "norm": SequenceParallel(),
            "head": ColwiseParallel(input_layouts=Shard(1), output_layouts=Replicate()),
        }
        parallelize_module(model, tensor_mesh, plan)
    for module in [*model.blocks, model]:
        fully_shard(module, mesh=data_mesh)


def read_windows(length: int) -> Tensor:
    """Return pieces of the text, each with ``length`` inputs and one more byte as the last target."""
    text = (Path(__file__).parent / "../gpt2/genesis.txt").read_bytes()
    return torch.tensor(list(text)).unfold(0, length + 1, length)


def next_byte_loss(model: nn.Module, windows: Tensor) -> Tensor:
    return F.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tensor-parallel", type=int, default=1)
    parser.add_argument("--steps", type=int, default=100)
    args = parser.parse_args()

    device = "cuda" if torch.cuda.is_available() else "cpu"
    shape = int(os.environ["WORLD_SIZE"]) // args.tensor_parallel, args.tensor_parallel
    mesh = init_device_mesh(device, shape, mesh_dim_names=("dp", "tp"))
    torch.manual_seed(0)
    model = Llama(width=64, num_layers=2)
    shard(model, mesh["dp"], mesh["tp"])
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

    run = muster.Run(model, optimizer, data_mesh=mesh["dp"])
    for step in run.steps(read_windows(64), batch_size=16, count=args.steps):
        for windows in step:
            loss = next_byte_loss(model, windows.to(device))
            loss.backward()
            run.log(loss=loss)
        run.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    run.export("llama.safetensors")


if __name__ == "__main__":
    main()
