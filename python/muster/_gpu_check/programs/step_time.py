#!/usr/bin/env python3
"""Measure PyTorch's training step time for GPT-2 and ResNet-18, for comparison with Muster.

The models match Muster's `gpt` and `resnet` families, and train with AdamW on synthetic data that is
already on the device. A step is the forward pass, backward pass, global-norm clipping and update.
Prints one JSON line per configuration. Requires only torch, so `benches/peers/torch_gpu.py` links to this file.

    torch_gpu.py --model gpt2 --batch 16 --precision bf16 --mode compile
    torch_gpu.py --model resnet18 --batch 512 --precision f32 --mode eager
    torchrun --nproc-per-node 8 torch_gpu.py --model gpt2 --batch 16       (DDP; --batch is per rank)
    torch_gpu.py --device cpu --model gpt2 --layers 2 --heads 2 --width 64 --context 64 \\
        --vocabulary 256 --batch 2 --steps 3

bf16 uses autocast with f32 parameters. f32 disables TF32 unless --tf32 is given. --all runs eager and
compiled modes in both precisions. step_ms is the median of the steps after --warmup, synchronizing the
device after each. A sample is a token window or an image, and throughput is summed over all ranks.
"""

import argparse
import json
import os
import statistics
import time
from argparse import Namespace
from collections.abc import Callable
from itertools import pairwise

import torch
import torch.nn.functional as F
from torch import Tensor, nn


class Block(nn.Module):
    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.ln_1 = nn.LayerNorm(width)
        self.ln_2 = nn.LayerNorm(width)
        self.c_attn = nn.Linear(width, 3 * width)
        self.c_proj = nn.Linear(width, width)
        self.c_fc = nn.Linear(width, 4 * width)
        self.mlp_proj = nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        samples, context, width = x.shape
        parts = self.c_attn(self.ln_1(x)).split(width, dim=2)

        def split(part: Tensor) -> Tensor:
            return part.view(samples, context, self.heads, width // self.heads).transpose(1, 2)

        query, key, value = map(split, parts)
        attended = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.c_proj(attended.transpose(1, 2).reshape(samples, context, width))
        return x + self.mlp_proj(F.gelu(self.c_fc(self.ln_2(x)), approximate="tanh"))


class Gpt(nn.Module):
    def __init__(self, options: Namespace) -> None:
        super().__init__()
        self.wte = nn.Embedding(options.vocabulary, options.width)
        self.wpe = nn.Embedding(options.context, options.width)
        self.blocks = nn.ModuleList(Block(options.width, options.heads) for _ in range(options.layers))
        self.ln_f = nn.LayerNorm(options.width)
        for name, parameter in self.named_parameters():
            if parameter.dim() == 2:
                residual = (2 * options.layers) ** -0.5 if name.endswith("proj.weight") else 1
                nn.init.normal_(parameter, std=0.02 * residual)
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)

    def forward(self, tokens: Tensor, targets: Tensor) -> Tensor:
        x = self.wte(tokens) + self.wpe.weight
        for block in self.blocks:
            x = block(x)
        logits = F.linear(self.ln_f(x), self.wte.weight)
        return F.cross_entropy(logits.flatten(0, 1).float(), targets.flatten())


def conv(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Module:
    layer = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs))


class Residual(nn.Module):
    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.first = conv(inputs, outputs, 3, stride)
        self.second = conv(outputs, outputs, 3)
        is_same = inputs == outputs and stride == 1
        self.shortcut = nn.Identity() if is_same else conv(inputs, outputs, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(self.second(F.relu(self.first(x))) + self.shortcut(x))


class Resnet(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        layers = [conv(3, width, 3), nn.ReLU()]
        inputs = width
        for factor in (1, 2, 4, 8):
            outputs = factor * width
            layers += [Residual(inputs, outputs, 1 if factor == 1 else 2), Residual(outputs, outputs, 1)]
            inputs = outputs
        self.layers = nn.Sequential(*layers)
        self.fc = nn.Linear(inputs, 10)

    def forward(self, images: Tensor, labels: Tensor) -> Tensor:
        scores = self.fc(self.layers(images).mean((2, 3)))
        return F.cross_entropy(scores.float(), labels)


def build(options: Namespace, device: torch.device) -> tuple[nn.Module, tuple[Tensor, Tensor], int]:
    """Return the model, its input batch, and the number of tokens or images per sample."""
    torch.manual_seed(options.rank)
    if options.model == "gpt2":
        tokens = torch.randint(options.vocabulary, (options.batch, options.context + 1), device=device)
        data = tokens[:, :-1].contiguous(), tokens[:, 1:].contiguous()
        return Gpt(options).to(device), data, options.context
    images = torch.randn(options.batch, 3, 32, 32, device=device)
    labels = torch.randint(10, (options.batch,), device=device)
    return Resnet(options.resnet_width).to(device), (images, labels), 1


def prepare(
    options: Namespace, device: torch.device, mode: str, precision: str
) -> tuple[nn.Module, torch.optim.Optimizer, Callable[[], Tensor], int]:
    is_cuda = device.type == "cuda"
    model, data, per_sample = build(options, device)
    if options.channels_last and options.model == "resnet18":
        model = model.to(memory_format=torch.channels_last)
        data = data[0].to(memory_format=torch.channels_last), data[1]
    groups = [
        {"params": [p for p in model.parameters() if p.dim() >= 2], "weight_decay": 0.1},
        {"params": [p for p in model.parameters() if p.dim() < 2], "weight_decay": 0.0},
    ]
    optimizer = torch.optim.AdamW(groups, lr=1e-4, betas=(0.9, 0.95), fused=is_cuda)
    step_model: Callable[..., Tensor] = model
    if options.world > 1:
        ids = [device.index] if is_cuda else None
        step_model = nn.parallel.DistributedDataParallel(model, device_ids=ids)
    if mode == "compile":
        step_model = torch.compile(step_model)
    autocast = torch.autocast(device.type, torch.bfloat16, enabled=precision == "bf16")

    def backward() -> Tensor:
        with autocast:
            loss = step_model(*data)
        loss.backward()
        return loss

    return model, optimizer, backward, per_sample


def update(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad(set_to_none=True)


def measure_memory(device: torch.device) -> dict[str, int | None]:
    """Return the peak of all tensors, and what is in use outside PyTorch's allocator, such as NCCL's buffers."""
    if device.type != "cuda":
        return {"peak_memory_mib": None, "other_memory_mib": None}
    free, total = torch.cuda.mem_get_info(device)
    return {
        "peak_memory_mib": round(torch.cuda.max_memory_allocated(device) / 2**20),
        "other_memory_mib": round((total - free - torch.cuda.memory_reserved(device)) / 2**20),
    }


def train_with_muster(options: Namespace, device: torch.device) -> None:
    """Run the same steps with one batch per shard, and print their time and memory."""
    from muster import Run

    model, optimizer, backward, _ = prepare(options, device, options.mode, options.precision)
    run = Run(model, optimizer)
    # Muster also works between the steps, so a step lasts from one start to the next.
    starts = []
    memory = {}
    for step in run.steps(count=options.warmup + options.steps + 1):
        starts.append(time.perf_counter())
        for _ in step:
            backward()
        update(model, optimizer)
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        if run.step == options.warmup + options.steps:
            # NCCL's buffers are freed when the loop ends.
            memory = measure_memory(device)
    times = [(end - start) * 1e3 for start, end in pairwise(starts[options.warmup :])]
    if run.is_first and times:
        line = {"step_ms": round(statistics.median(times), 3), **memory}
        print(json.dumps(line), flush=True)


def measure(options: Namespace, device: torch.device, mode: str, precision: str) -> dict[str, object]:
    is_cuda = device.type == "cuda"
    model, optimizer, backward, per_sample = prepare(options, device, mode, precision)
    num_parameters = sum(parameter.numel() for parameter in model.parameters())
    if is_cuda:
        torch.cuda.reset_peak_memory_stats(device)
    times = []
    losses = []
    for _ in range(options.warmup + options.steps):
        started_at = time.perf_counter()
        loss = backward()
        update(model, optimizer)
        if is_cuda:
            torch.cuda.synchronize(device)
        times.append((time.perf_counter() - started_at) * 1e3)
        losses.append(loss.detach())
    step_ms = statistics.median(times[options.warmup :])
    unit = "tokens_per_s" if options.model == "gpt2" else "images_per_s"
    return {
        "model": options.model,
        "parameters": num_parameters,
        "mode": mode,
        "precision": precision,
        "ranks": options.world,
        "batch": options.batch,
        "steps": options.steps,
        "step_ms": round(step_ms, 3),
        "fastest_ms": round(min(times[options.warmup :]), 3),
        unit: round(options.batch * per_sample * options.world / step_ms * 1e3, 1),
        **measure_memory(device),
        "first_loss": round(losses[0].item(), 4),
        "last_loss": round(losses[-1].item(), 4),
        "device": torch.cuda.get_device_name(device) if is_cuda else "cpu",
        "torch": torch.__version__,
    }


def add_size_options(parser: argparse.ArgumentParser) -> None:
    sizes = {"layers": 12, "heads": 12, "width": 768, "context": 1024, "vocabulary": 50304, "resnet-width": 64}
    for name, default in sizes.items():
        parser.add_argument(f"--{name}", type=int, default=default)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", choices=["gpt2", "resnet18"], default="gpt2")
    parser.add_argument("--mode", choices=["eager", "compile"], default="eager")
    parser.add_argument("--precision", choices=["bf16", "f32"], default="bf16")
    parser.add_argument("--all", action="store_true", help="run both modes in both precisions")
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    parser.add_argument("--batch", type=int, default=8, help="token windows or images per step and rank")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--warmup", type=int, default=5)
    parser.add_argument("--muster", action="store_true", help="train with muster.Run instead of DDP")
    parser.add_argument("--tf32", action="store_true")
    parser.add_argument("--channels-last", action="store_true", help="use the channels-last memory format for ResNet")
    add_size_options(parser)
    options = parser.parse_args()
    options.rank = int(os.environ.get("RANK", 0))
    options.world = int(os.environ.get("WORLD_SIZE", 1))
    device = torch.device("cpu")
    if options.device == "cuda":
        if not torch.cuda.is_available():
            parser.error("no CUDA device is available; use --device cpu with small sizes")
        device = torch.device("cuda", int(os.environ.get("LOCAL_RANK", 0)))
        torch.cuda.set_device(device)
    torch.backends.cuda.matmul.allow_tf32 = options.tf32
    torch.backends.cudnn.allow_tf32 = options.tf32
    if options.muster:
        options.rank = 0
        options.world = 1
        train_with_muster(options, device)
        return
    if options.world > 1:
        torch.distributed.init_process_group("nccl" if options.device == "cuda" else "gloo")
    variants = [(options.mode, options.precision)]
    if options.all:
        variants = [(mode, precision) for precision in ("bf16", "f32") for mode in ("eager", "compile")]
    for mode, precision in variants:
        line = measure(options, device, mode, precision)
        if options.rank == 0:
            print(json.dumps(line), flush=True)
        if options.device == "cuda":
            torch.cuda.empty_cache()
    if options.world > 1:
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
