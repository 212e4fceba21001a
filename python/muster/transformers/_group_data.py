"""The training data of a replica group: the batches that Accelerate gives to as many processes."""

import math
from collections.abc import Iterator
from itertools import chain, cycle, islice
from typing import Any

from accelerate.data_loader import BatchSamplerShard, DataLoaderDispatcher
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from muster._adapter.groups import rounds_of, with_sampling
from muster._data.loader import Batches, LoaderPlan
from muster._data.sources import IterableSource, LoaderSource, ShardData, Source
from muster._data.stream import digest_of
from muster.transformers._batches import plain_loader
from muster.transformers._options import reject_in_group


def group_loader(prepared: Any, width: int) -> DataLoader[Any]:
    """Return a loader with the batches of all ``width`` members in turn, given this member's loader."""
    loader = plain_loader(prepared)
    if isinstance(loader.dataset, IterableDataset):
        if not isinstance(prepared, DataLoaderDispatcher) or not loader.batch_size:
            reject_in_group("an IterableDataset without dispatch_batches and a batch size")
        return loader
    if width == 1:
        return loader
    if not isinstance(loader.batch_sampler, BatchSamplerShard):
        reject_in_group("dispatch_batches with a map-style dataset, or a loader that accelerator.prepare did not shard")
    batch_sampler = loader.batch_sampler.batch_sampler
    if type(batch_sampler) is not BatchSampler:
        reject_in_group(f"a custom batch sampler ({type(batch_sampler).__name__})")
    return with_sampling(loader, batch_sampler=_FullRounds(batch_sampler, width))


def group_source(loader: DataLoader[Any], seed: int, num_batches: int, width: int) -> Source:
    """Return the source for a :func:`group_loader`, of which a step takes ``num_batches`` batches."""
    if isinstance(loader.dataset, IterableDataset):
        return _Stream(loader, num_batches, seed, width)
    plan = _Plan(Batches(loader, seed), num_batches, width)
    return LoaderSource(plan, micro_batch_size=None, workers=loader.num_workers)


class _FullRounds:
    """A batch sampler whose last round is dropped, or filled with the epoch's first samples, as in Accelerate."""

    def __init__(self, batch_sampler: BatchSampler, width: int) -> None:
        self.batch_sampler = batch_sampler
        self.batch_size = batch_sampler.batch_size
        self._width = width

    def __len__(self) -> int:
        rounding = math.floor if self.batch_sampler.drop_last else math.ceil
        return rounding(len(self.batch_sampler) / self._width) * self._width

    def __iter__(self) -> Iterator[list[Any]]:
        indices = cycle(chain.from_iterable(self.batch_sampler))
        return (list(islice(indices, self.batch_size)) for _ in range(len(self)))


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
        size = self._loader.batch_size
        samples = cycle(self._samples)
        num_rounds = math.ceil(len(self._samples) / (size * self._width))
        batches = [list(islice(samples, size)) for _ in range(num_rounds * self._width)]
        own = _batches_of(batches, shard, self.num_shards, self._width)
        micro_batches = [(batch, size) for batch in self._collate_all(own, shard)]
        return ShardData(micro_batches, digest_of(own), self._report(shard))


def _batches_of(batches: list[Any], slice_number: int, num_slices: int, width: int) -> list[Any]:
    own = batches[slice_number % width :: width]
    return [own[number] for number in rounds_of(len(own), slice_number, num_slices, width)]
