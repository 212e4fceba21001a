"""Evaluation on a validation set, distributed across all ranks."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch import nn

from muster._data import IndexedDataset
from muster._rank import ShardResult

Measure = Callable[[Any], Mapping[str, float | torch.Tensor]]


class Evaluation:
    """Metrics that are computed on a validation set at a fixed step interval."""

    def __init__(self, dataset: Any, measure: Measure, every: int, batch_size: int) -> None:
        if every < 1 or batch_size < 1:
            raise ValueError(f"every and batch_size must be at least 1, got every={every} and batch_size={batch_size}")
        self.samples = IndexedDataset(dataset, 0)
        self.every, self._measure, self._batch_size = every, measure, batch_size
        self.num_chunks = -(-self.samples.length // batch_size)

    def hello(self) -> dict[str, int]:
        """Return the evaluation settings for the handshake with the rank."""
        return {"every": self.every, "num_chunks": self.num_chunks, "num_samples": self.samples.length}

    def chunk(self, number: int, modules: Iterable[nn.Module]) -> ShardResult:
        """Evaluate one chunk and return the metrics summed over its samples. The models are left unchanged."""
        first = number * self._batch_size
        positions = [(0, one) for one in range(first, min(first + self._batch_size, self.samples.length))]
        modules = list(modules)
        parts = [part for module in modules for part in module.modules()]
        were_training = [part.training for part in parts]
        # Evaluate on copies, so that the state stays intact even if `measure` modifies it or
        # crashes.
        weights = {id(one): one for module in modules for one in module.parameters()}.values()
        originals = [weight.data for weight in weights]
        buffers = [one for part in parts for one in part.buffers(recurse=False)]
        before = [one.clone() for one in buffers]
        try:
            for part in parts:
                part.training = False
            for weight in weights:
                weight.data = weight.data.clone()
            with torch.no_grad():
                means = {name: float(value) for name, value in self._measure(self.samples.read_at(positions)).items()}
        finally:
            for weight, value in zip(weights, originals, strict=True):
                weight.data = value
            for part, was_training in zip(parts, were_training, strict=True):
                part.training = was_training
            for buffer, value in zip(buffers, before, strict=True):
                buffer.copy_(value)
        return ShardResult(
            number, len(positions), bytes(32), {name: mean * len(positions) for name, mean in means.items()}
        )
