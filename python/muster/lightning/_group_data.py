"""The data of a replica group. Each member gets the batches that its ``DistributedSampler`` would give it."""

import copy
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from muster._adapter.groups import rounds_of, with_sampling
from muster.lightning import _internals as internals
from muster.lightning._data import Layout
from muster.lightning._support import refuse


def group_loader(loader: Any, width: int) -> DataLoader[Any]:
    """Return a loader of whole rounds, given a member's loader. Member ``i`` takes the rows ``i::width`` of each."""
    advice = "all members need equally many batches, from a DataLoader with a map-style dataset and a batch_size"
    if not isinstance(loader, DataLoader):
        refuse(f"a {type(loader).__name__} as a loader in a replica group", advice)
    if isinstance(loader.dataset, IterableDataset):
        refuse("an IterableDataset in a replica group", advice)
    batcher = loader.batch_sampler
    if type(batcher) is not BatchSampler:
        refuse("a custom batch_sampler or batch_size=None in a replica group", advice)
    sampler = batcher.sampler
    if type(sampler) not in (DistributedSampler, DistributedSamplerWrapper) or sampler.num_replicas != width:
        refuse(
            f"this {type(sampler).__name__} in a replica group",
            f"it needs use_distributed_sampler=True, or a plain DistributedSampler with num_replicas={width}",
        )
    size = batcher.batch_size * width
    return with_sampling(loader, sampler=_AllReplicas(sampler), batch_size=size, drop_last=batcher.drop_last)


@dataclass(frozen=True)
class GroupLayout(Layout):
    """The division of rounds among shards, and of each round among ``width`` members."""

    width: int

    def parts(self, batches: Sequence[range], shard: int, num_shards: int) -> list[tuple[int, range]]:
        rounds = rounds_of(len(batches), shard, num_shards, self.width)
        return [(number, batches[number][shard % self.width :: self.width]) for number in rounds]


class _AllReplicas:
    """The padded sequence of indices that a ``DistributedSampler`` divides among its replicas."""

    def __init__(self, distributed: Any) -> None:
        self._whole = whole = copy.copy(distributed)
        whole.rank = 0
        whole.num_replicas = 1
        whole.num_samples = distributed.total_size
        if isinstance(distributed, DistributedSamplerWrapper):
            # The run finds the script's own sampler under this name, and seeds it.
            self.sampler = internals.wrapped_sampler(distributed.dataset)

    def set_epoch(self, epoch: int) -> None:
        self._whole.set_epoch(epoch)

    def __len__(self) -> int:
        return len(self._whole)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._whole)
