"""PyTorch modules for each model family, which load the output of `muster export --pytorch` without conversion.

model, card = load("model.safetensors")
logits = model(samples)
"""

import json
from collections import OrderedDict
from itertools import pairwise
from math import prod
from typing import Any

import torch
import torch.nn.functional as F
from safetensors import safe_open
from safetensors.numpy import load_file
from torch import Tensor, nn

Card = dict[str, Any]
# The KV cache: the keys and values of the previous tokens, by block index.
KvCache = dict[int, tuple[Tensor, Tensor]]


def named_sequential(**modules: nn.Module) -> nn.Sequential:
    return nn.Sequential(OrderedDict(modules))


def append_linear_layers(model: nn.Sequential, widths: list[int]) -> nn.Module:
    model.append(nn.Flatten())
    for number, (inputs, outputs) in enumerate(pairwise(widths), 1):
        if number > 1:
            model.append(nn.ReLU())
        model.add_module(f"fc{number}", nn.Linear(inputs, outputs))
    return model


def cnn(shape: list[int], channels: list[int], hidden: int, classes: int) -> nn.Module:
    model = nn.Sequential()
    for number, (inputs, outputs) in enumerate(pairwise([shape[0], *channels]), 1):
        model.add_module(f"conv{number}", nn.Conv2d(inputs, outputs, 3, padding=1))
        model.append(nn.ReLU()).append(nn.MaxPool2d(2))
    return append_linear_layers(
        model, [channels[-1] * prod(side >> len(channels) for side in shape[1:]), hidden, classes]
    )


class Lstm(nn.Module):
    def __init__(self, shape: list[int], hidden: int, classes: int) -> None:
        super().__init__()
        self.steps = shape[1] if len(shape) == 3 else shape[0]
        self.lstm = nn.LSTM(prod(shape) // self.steps, hidden, batch_first=True)
        self.fc = nn.Linear(hidden, classes)

    def forward(self, samples: Tensor) -> Tensor:
        rows = samples.transpose(1, 2) if samples.dim() == 4 else samples
        return self.fc.forward(self.lstm(rows.reshape(len(rows), self.steps, -1))[0][:, -1])


class Residual(nn.Module):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.conv1, self.bn1 = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs)
        self.conv2, self.bn2 = nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False), nn.BatchNorm2d(outputs)
        self.downsample = nn.Sequential()
        if stride > 1:
            self.downsample.append(nn.Conv2d(inputs, outputs, 1, stride, bias=False)).append(nn.BatchNorm2d(outputs))

    def forward(self, feature_maps: Tensor) -> Tensor:
        return F.relu(self.bn2(self.conv2(F.relu(self.bn1(self.conv1(feature_maps))))) + self.downsample(feature_maps))


def resnet(channels: int, width: int, classes: int) -> nn.Module:
    model = named_sequential(
        conv1=nn.Conv2d(channels, width, 3, 1, 1, bias=False), bn1=nn.BatchNorm2d(width), relu=nn.ReLU()
    )
    for number, (inputs, outputs) in enumerate(pairwise(width * factor for factor in (1, 1, 2, 4, 8)), 1):
        model.add_module(f"layer{number}", nn.Sequential(Residual(inputs, outputs), Residual(outputs, outputs)))
    model.append(nn.AdaptiveAvgPool2d(1)).append(nn.Flatten()).add_module("fc", nn.Linear(8 * width, classes))
    return model


class Block(nn.Module):
    def __init__(self, number: int, heads: int, width: int) -> None:
        super().__init__()
        self.number, self.heads, self.ln_1, self.ln_2 = number, heads, nn.LayerNorm(width), nn.LayerNorm(width)
        self.attn = nn.ModuleDict({"c_attn": nn.Linear(width, 3 * width), "c_proj": nn.Linear(width, width)})
        self.mlp = named_sequential(
            c_fc=nn.Linear(width, 4 * width), gelu=nn.GELU("tanh"), c_proj=nn.Linear(4 * width, width)
        )

    def forward(self, rows: Tensor, past: KvCache) -> Tensor:
        parts = self.attn["c_attn"](self.ln_1(rows))
        queries, keys, values = parts.view(len(rows), 3, self.heads, -1).permute(1, 2, 0, 3)
        if self.number in past:
            keys, values = (torch.cat(pair, 1) for pair in zip(past[self.number], (keys, values), strict=True))
        past[self.number] = keys, values
        scores = queries @ keys.mT * keys.shape[2] ** -0.5
        if len(rows) > 1:
            scores += torch.full(scores.shape[1:], -torch.inf).triu(1 + keys.shape[1] - len(rows))
        rows = rows + self.attn["c_proj"]((scores.softmax(2) @ values).transpose(0, 1).flatten(1))
        return torch.add(rows, self.mlp(self.ln_2(rows)))


class Gpt(nn.Module):
    def __init__(self, vocabulary: int, layers: int, heads: int, width: int, context: int) -> None:
        super().__init__()
        self.wte, self.wpe = nn.Embedding(vocabulary, width), nn.Embedding(context, width)
        self.h = nn.ModuleList(Block(number, heads, width) for number in range(layers))
        self.ln_f = nn.LayerNorm(width)

    def forward(self, tokens: Tensor, past: KvCache) -> Tensor:
        """Return the logits after each of ``tokens``, which continue one sequence. ``past`` starts out empty."""
        start = past[0][0].shape[1] if past else 0
        rows = self.wte(tokens) + self.wpe.weight[start : start + len(tokens)]
        for block in self.h:
            rows = block(rows, past)
        return F.linear(self.ln_f(rows), self.wte.weight)


def build(card: Card) -> nn.Module:
    def option(name: str) -> Any:
        return json.loads(card["settings"][f"model.{name}"])

    shape, classes = card["shape"], len(card["classes"])
    match card["family"]:
        case "mlp":
            return append_linear_layers(nn.Sequential(), [prod(shape), *option("hidden"), classes])
        case "cnn":
            return cnn(shape, option("channels"), option("hidden"), classes)
        case "lstm":
            return Lstm(shape, option("hidden"), classes)
        case "resnet":
            return resnet(shape[0], option("width"), classes)
        case "gpt":
            return Gpt(card["vocabulary"], *map(option, ["layers", "heads", "width", "context"]))
        case family:
            raise ValueError(f"unknown family {family!r}")


def load(path: str) -> tuple[nn.Module, Card]:
    card = json.loads(safe_open(path, "numpy").metadata()["model"])  # type: ignore[no-untyped-call]
    model = build(card)
    model.load_state_dict({name: torch.from_numpy(values) for name, values in load_file(path).items()})
    return model.eval().requires_grad_(False), card
