"""A model whose passes sleep for a time per sample. ``WORKLOAD`` has the settings as JSON."""

import importlib
import json
import os
import socket
import time
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

NUM_LAYERS = 16
NUM_STEPS = 1000
# A GPU keeps working on its queue while its process is not scheduled, for up to this time.
QUEUE_S = 0.01

settings = SimpleNamespace(**json.loads(os.environ["WORKLOAD"]))
LAYER_BACKWARD_S = settings.backward_s * settings.num_ranks / settings.batch_size / NUM_LAYERS
# Whether the job runs alone, instead of taking turns with others.
RUNS_FREELY = "RUNS_FREELY" in os.environ
BUCKET_MB = 25 / settings.bucket_divisor


class Device:
    """Stands in for a GPU."""

    busy_until = 0.0

    @classmethod
    def compute(cls, seconds: float) -> None:
        cls.busy_until = max(cls.busy_until, time.monotonic() - QUEUE_S) + seconds
        time.sleep(max(0, cls.busy_until - time.monotonic()))


class Sleep(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, values: Tensor, weight: Tensor) -> Tensor:
        context.pattern = PATTERN.view(weight.shape)
        Device.compute(len(values) * LAYER_BACKWARD_S / 2)
        return values + weight[0, 0].float()

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, Tensor]:
        (gradient,) = gradients
        weight_gradient = context.pattern * gradient.sum().item()
        Device.compute(len(gradient) * LAYER_BACKWARD_S)
        return gradient, weight_gradient


# A layer's gradient is a multiple of this, so that its values use all of their bits.
PATTERN = torch.randn(
    settings.num_parameters // NUM_LAYERS,
    generator=torch.Generator().manual_seed(0),
    dtype=getattr(torch, settings.dtype),
)


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros_like(PATTERN).view(-1, 256))

    def forward(self, values: Tensor) -> Tensor:
        result: Tensor = Sleep.apply(values, self.weight)
        return result


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(*(Layer() for _ in range(NUM_LAYERS)))

    def forward(self, values: Tensor) -> dict[str, Tensor]:
        return {"loss": self.layers(values).square().mean()}


class Samples(torch.utils.data.Dataset[dict[str, Tensor]]):
    def __len__(self) -> int:
        return int(settings.batch_size * NUM_STEPS)

    def __getitem__(self, index: int) -> dict[str, Tensor]:
        return {"values": torch.tensor([1 + index % 11 / 11])}


def create_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)


def shard(model: Model, num_replicas: int) -> DeviceMesh:
    """Apply FSDP2 to each layer, or HSDP for several replicas."""
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (num_replicas, settings.group_size), mesh_dim_names=("replicate", "shard"))
    if num_replicas == 1:
        mesh = mesh["shard"]
    for module in [*model.layers, model]:
        fully_shard(module, mesh=mesh)
    return mesh


def shrink_muster_buckets() -> None:
    vars(importlib.import_module("muster._reduction.all_reduce"))["_BUCKET_SIZE"] //= settings.bucket_divisor


def end_step() -> None:
    """Report the step, and wait for this job's next turn."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(os.environ["STEP_SOCKET"])
        connection.recv(1)


def report_step(step: int, num_samples: int) -> None:
    """Report an update and the size of its global batch, without waiting."""
    _report(step, num_samples)


def mark(name: str) -> None:
    """Report that a job that runs freely has reached a point."""
    if RUNS_FREELY:
        _report(name)


def _report(*values: object) -> None:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(os.environ["STEP_SOCKET"])
        connection.sendall(json.dumps([int(socket.gethostname().removeprefix("node")), *values]).encode())
