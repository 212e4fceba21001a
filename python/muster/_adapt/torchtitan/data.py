"""The training data: one slice of a ``muster.Stream`` for each data-parallel rank of the stock job."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any, NoReturn

import torch
from torch import Tensor

import muster
from muster._adapt.torchtitan.support import refuse

_COUNTS = ("loss_token_counts", "routing_token_counts")


@dataclass
class Work:
    """The micro-batches of one slice in one step. There are too few at the end of its data."""

    microbatches: list[Any]
    # Muster reports the length of the first dimension as the number of samples, so these are tokens.
    shape: tuple[int]


class Slices:
    """Opens the loader of any data-parallel rank of the stock job."""

    def __init__(self, trainer: Any, num_shards: int) -> None:
        context = trainer.engine.parallelism_context
        self._trainer = trainer
        self.mesh = context.get_mesh("dp" if context.dp_enabled else "dp_shard")
        self.total = self.mesh.size() * num_shards
        # The slices that this member computes if its group computes every shard.
        self.own = range(self.mesh.get_local_rank(), self.total, self.mesh.size())
        # The number of a slice's micro-batches in a step.
        self.length = trainer.gradient_accumulation_steps * trainer.num_pp_microbatches
        self.num_tokens = self.length * trainer.config.training.num_tokens_per_microbatch_per_dp_rank
        self.stream = muster.Stream(self.open, counts=count_tokens)
        self.reading_s = 0.0

    def open(self, number: int, _: int = 0) -> "Slice":
        trainer = self._trainer
        config = trainer.config
        loader = config.dataloader.build(
            dp_world_size=self.total,
            dp_rank=number,
            tokenizer=trainer.tokenizer,
            vision_processor=trainer.vision_processor,
            max_context_length=config.model.max_context_length,
            num_tokens_per_microbatch=config.training.num_tokens_per_microbatch_per_dp_rank,
        )
        return Slice(loader, self)


class Slice:
    """The stream of one loader."""

    def __init__(self, loader: Any, slices: Slices) -> None:
        self._loader = loader
        self._slices = slices
        self.state_dict = loader.state_dict
        self.load_state_dict = loader.load_state_dict
        self.close = loader.close

    def __iter__(self) -> Iterator[Work]:
        microbatches = iter(self._loader)
        try:
            while True:
                start = time.perf_counter()
                of_step = list(islice(microbatches, self._slices.length))
                self._slices.reading_s += time.perf_counter() - start
                yield Work(of_step, shape=(self._slices.num_tokens,))
        finally:
            self.close()


def count_tokens(work: Work) -> dict[str, int]:
    """Return the denominators of the losses, with a name for each element of a vector.

    Every member receives the counts of all slices in each step, and tensors take far longer to decode than numbers.
    """
    if not work.microbatches:
        return {}
    counts: dict[str, int] = {}
    for name in _COUNTS:
        total = torch.stack([getattr(each, name) for each in work.microbatches]).sum(0).tolist()
        counts |= {f"{name} {at}": each for at, each in enumerate(total)} if isinstance(total, list) else {name: total}
    return counts


def as_tensors(counts: dict[str, int]) -> dict[str, Tensor]:
    """Return the attributes of a micro-batch that has these results of :func:`count_tokens`."""
    vectors = {name: [count for key, count in counts.items() if key.startswith(name)] for name in _COUNTS}
    return {name: torch.tensor(counts.get(name, vectors[name]), dtype=torch.int64) for name in _COUNTS}


class Counts:
    """Stands in for a micro-batch in the stock ``train_step``, which only adds up the counts over its ranks."""

    def __init__(self, totals: dict[str, int], is_first: bool) -> None:
        for name, total in as_tensors(totals).items():
            setattr(self, name, total if is_first else total.new_zeros(total.shape))

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):
            raise AttributeError(name)
        refuse(f"reading a micro-batch's {name} outside forward_backward", "use torchtitan's own Trainer")
