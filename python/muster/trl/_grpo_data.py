"""The prompts of a GRPO step: their order, their division into shards, and their random numbers."""

import math
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch

from muster._data.samples import even_slice
from muster._data.sources import ShardData, Source
from muster._internals import pytorch
from muster.transformers._batches import Batching


@dataclass(frozen=True)
class GroupBatching(Batching):
    """A step whose samples are completions. The ``num_generations`` completions of one prompt form a group."""

    num_generations: int = 1

    @property
    def default_shards(self) -> int:
        """The largest number of shards that all consist of whole groups and whole batches."""
        return self.size // math.lcm(self.per_device, self.num_generations)


class GenerationBatch(NamedTuple):
    """A micro-batch. As in the stock trainer, it has all rows of its shard, and TRL selects those to train on."""

    rows: list[dict[str, Any]]
    # The position of the first row in the step.
    start: int
    # The position of this micro-batch in its shard.
    number: int


class EpochSampler:
    """Yields any epoch of TRL's sampler, whose generator continues from one epoch to the next."""

    def __init__(self, stock: Any) -> None:
        self._stock = stock
        self._epoch = 0
        self._state = self._initial_state = stock.generator.get_state()

    def __len__(self) -> int:
        return len(self._stock)

    def __iter__(self) -> Iterator[int]:
        self._stock.generator.set_state(self._state)
        return iter(self._stock)

    def set_epoch(self, epoch: int) -> None:
        if epoch < self._epoch:
            self._epoch = 0
            self._state = self._initial_state
        while self._epoch < epoch:
            # The sampler shuffles before it yields its first index.
            next(iter(self), None)
            self._epoch = self._epoch + 1
            self._state = self._stock.generator.get_state()


def yield_generation_batches(source: Source, batching: Batching, num_parts: int) -> None:
    """Make a source that reads a step as ``num_parts`` lists of rows yield a ``GenerationBatch`` for each batch."""
    read_parts = source.read

    def read(shard: int) -> ShardData:
        data = read_parts(shard)
        rows = [row for part, _ in data.micro_batches for row in part]
        start = even_slice(num_parts, shard, source.num_shards).start * batching.size // num_parts
        batches = [GenerationBatch(rows, start, number) for number in range(len(rows) // batching.per_device)]
        return replace(data, micro_batches=[(batch, batching.per_device) for batch in batches])

    source.read = read  # type: ignore[method-assign]


def prompt_seed(seed: int, step: int, position: int) -> int:
    """Return the seed for the completions of a step's prompt."""
    return random.Random(f"{seed} {step} {position}").getrandbits(62)


@contextmanager
def sampling_by_prompt(generators: Sequence[torch.Generator], num_generations: int) -> Iterator[None]:
    """Draw the tokens of each group in a batch from its own generator. ``generate`` has no argument for this."""
    original = pytorch.MULTINOMIAL.current()

    def multinomial(input: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        if input.shape[:-1] != (len(generators) * num_generations,) or "generator" in kwargs:
            return original(input, *args, **kwargs)
        groups = zip(torch.split(input, num_generations), generators, strict=True)
        return torch.cat([original(group, *args, generator=generator, **kwargs) for group, generator in groups])

    with pytorch.MULTINOMIAL.installed(multinomial):
        yield
