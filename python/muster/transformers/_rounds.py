"""The batches that Accelerate gives to several processes, for a replica group or ``--adapt``.

In each round, each of ``width`` processes takes one batch.
"""

import math
from collections.abc import Iterator
from itertools import chain, cycle, islice, zip_longest
from typing import Any

from accelerate.data_loader import BatchSamplerShard, DataLoaderDispatcher
from torch.utils.data import DataLoader, IterableDataset

from muster._adapter.groups import rounds_of, with_sampling
from muster._data.bypass import Bypass
from muster._data.contents import digest_of
from muster._data.loader import Batches, LoaderPlan
from muster._data.sequential import IterableSource
from muster._data.sources import LoaderSource, ShardData, Source
from muster._warnings import refusal_error
from muster.transformers._batches import plain_loader
from muster.transformers._options import reject_in_group


def group_loader(prepared: Any, group_size: int) -> DataLoader[Any]:
    """Return a loader with the batches of all members of a replica group, given this member's loader."""
    loader = _divisible_loader(plain_loader(prepared))
    if isinstance(loader.dataset, IterableDataset):
        if not isinstance(prepared, DataLoaderDispatcher) or not loader.batch_size:
            reject_in_group("an IterableDataset without dispatch_batches (in accelerator_config) and a batch size")
        return loader
    if group_size == 1:
        return loader
    shard: BatchSamplerShard = loader.batch_sampler
    if not isinstance(shard, BatchSamplerShard):
        reject_in_group("dispatch_batches with a map-style dataset, or a loader that accelerator.prepare did not shard")
    if not (shard.even_batches or shard.drop_last):
        reject_in_group("even_batches=False")
    return with_sampling(loader, batch_sampler=shard.batch_sampler)


def _divisible_loader(loader: Any) -> DataLoader[Any]:
    """Return the ``DataLoader`` whose batches are dealt to several processes, and refuse a loader that has none."""
    if (bypass := Bypass.of(loader)) is None:
        raise refusal_error(
            f"get_train_dataloader returned a {type(loader).__name__}, whose own iteration Accelerate does not divide"
            " among processes; change its batches in the collator instead, and return accelerator.prepare(loader)"
        )
    return bypass.base


def in_rounds(loader: Any, width: int, even_batches: bool) -> Any:
    """Return a loader whose last round is dropped, or filled with the epoch's first samples, as in Accelerate."""
    if width == 1:
        return loader
    loader = _divisible_loader(loader)
    if isinstance(loader.dataset, IterableDataset) or loader.batch_sampler is None:
        return loader
    return with_sampling(loader, batch_sampler=_Rounds(loader.batch_sampler, width, even_batches))


def rounds_source(loader: DataLoader[Any], seed: int, num_batches: int, width: int) -> Source:
    """Return the source for a loader from :func:`in_rounds`, of which a step takes ``num_batches`` batches."""
    if isinstance(loader.dataset, IterableDataset):
        return _Stream(loader, num_batches, seed, width)
    plan = _Plan(Batches(loader, seed), num_batches, width)
    return LoaderSource(plan, micro_batch_size=None, workers=loader.num_workers)


class _Rounds:
    """A batch sampler with the batches of all processes in turn."""

    def __init__(self, batch_sampler: Any, width: int, even_batches: bool) -> None:
        self.batch_sampler = batch_sampler
        self.batch_size = getattr(batch_sampler, "batch_size", None)
        self._width = width
        self._even_batches = even_batches

    def __len__(self) -> int:
        return sum(map(len, self._shards()))

    def __iter__(self) -> Iterator[list[Any]]:
        # The sampler may shuffle each time that it is iterated.
        batches = list(islice(self.batch_sampler, len(self.batch_sampler)))
        shards = self._shards()
        for shard in shards:
            # Accelerate fills the last batch in place.
            shard.batch_sampler = chain(islice(batches, max(len(batches) - 1, 0)), map(list, batches[-1:]))
        return (batch for batch in chain.from_iterable(zip_longest(*shards)) if batch is not None)

    def _shards(self) -> list[BatchSamplerShard]:
        return [
            BatchSamplerShard(self.batch_sampler, self._width, process_index=index, even_batches=self._even_batches)
            for index in range(self._width)
        ]


class _Plan(LoaderPlan):
    def __init__(self, batches: Batches, num_batches: int, width: int) -> None:
        super().__init__(batches, num_batches)
        self._width = width

    def split_offsets(self, step: int, shard: int, num_shards: int) -> list[range]:
        return _batches_of(self.offsets(step), shard, num_shards, self._width)


class _Stream(IterableSource):
    """An ``IterableDataset``. Its last round is filled with the first samples of that step."""

    def __init__(self, loader: DataLoader[Any], num_batches: int, seed: int, width: int) -> None:
        super().__init__(loader, num_batches, seed, micro_batch_size=None, limit=None)
        self._width = width

    def read(self, shard: int) -> ShardData:
        size = self._loader.batch_size or 1
        samples = cycle(self._samples)
        num_rounds = math.ceil(len(self._samples) / (size * self._width))
        batches = [list(islice(samples, size)) for _ in range(num_rounds * self._width)]
        own = _batches_of(batches, shard, self.num_shards, self._width)
        micro_batches = [(batch, size) for batch in self._collate_all(own, shard)]
        return ShardData(micro_batches, digest_of(own), self._report(shard))


def _batches_of(batches: list[Any], slice_number: int, num_slices: int, width: int) -> list[Any]:
    own = batches[slice_number % width :: width]
    return [own[number] for number in rounds_of(len(own), slice_number, num_slices, width)]
