"""Finds out whether a loader's batches depend on random numbers. It reads from the loader, so training must be over."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from .generators import global_generators, owned_generators, seeded, states
from .samples import Sample, describe_batch

_NUM_BATCHES = 4


def examine(loader: Any, transform: Callable[[Any], Any]) -> dict[str, Any]:
    """Return the Rust type ``Data``. ``transform`` has the framework's changes to a batch."""
    try:
        if isinstance(loader.dataset, IterableDataset):
            return {"variation": "stream"}
        return _Experiment(loader, transform).run()
    except Exception:
        # A dataset may work only in a worker process, or only once.
        return {"variation": "unknown"}


class _Experiment:
    """Reads the first batches of a map-style dataset with different seeds."""

    def __init__(self, loader: Any, transform: Callable[[Any], Any]) -> None:
        self._loader = loader
        self._transform = transform
        self._is_batched = loader.batch_sampler is not None

    def run(self) -> dict[str, Any]:
        with seeded(1):
            before = states(global_generators())
            order = self._first_indices()
            is_order_random = states(global_generators()) != before
            batches = self._read(order)
        # A collator may create its generator on its first call.
        owned = owned_generators(self._loader.dataset, self._loader.collate_fn)
        with seeded(2):
            other_order = self._first_indices()
            before = states(global_generators())
            owned_before = states(owned)
            other_batches = self._read(other_order)
            uses_owned = states(owned) != owned_before
            is_reading_random = uses_owned or states(global_generators()) != before
        variation = None
        if is_order_random or repr(order) != repr(other_order):
            variation = "sampler"
        elif is_reading_random:
            variation = "reading"
        return {
            "variation": variation,
            "has_random_sizes": list(map(len, batches)) != list(map(len, other_batches)),
            "first_item": [] if uses_owned else self._first_item(),
        }

    def _first_indices(self) -> list[Any]:
        sampler = self._loader.batch_sampler if self._is_batched else self._loader.sampler
        _rewind(sampler)
        return list(islice(sampler, _NUM_BATCHES))

    def _first_item(self) -> list[dict[str, Any]]:
        """Describe the item 0, which shows whether all processes have the same dataset."""
        # The dataset's keys may not be numbers, and the collator may need a whole batch.
        with suppress(Exception), seeded(3):
            (batch,) = self._read([[0] if self._is_batched else 0])
            return [vars(sample) for sample in batch]
        return []

    def _read(self, indices: list[Any]) -> list[list[Sample]]:
        sampling: dict[str, Any] = {"sampler": indices, "batch_size": None}
        if self._is_batched:
            sampling = {"batch_sampler": indices}
        # Without a generator, the loader itself would draw from the global one.
        loader = DataLoader(
            self._loader.dataset, collate_fn=self._loader.collate_fn, generator=torch.Generator(), **sampling
        )
        return [describe_batch(self._transform(batch)) for batch in loader]


def _rewind(sampler: Any) -> None:
    """Select the first epoch in a sampler, and in those that it wraps."""
    if hasattr(sampler, "set_epoch"):
        sampler.set_epoch(0)
    for name in ("batch_sampler", "sampler"):
        inner = getattr(sampler, name, None)
        if inner is not None and inner is not sampler:
            _rewind(inner)
