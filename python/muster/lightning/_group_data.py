"""The data of a replica group. Each member gets the batches that its ``DistributedSampler`` would give it.

With ``--adapt``, the members of all shards divide each round. Without replica groups, a shard is one member.
"""

import copy
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, cast

from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from lightning.pytorch import Trainer
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from muster._adapter.groups import rounds_of, with_sampling
from muster._data.bypass import Bypass
from muster._data.own_iteration import OwnIteration
from muster._data.samples import unwrap_all
from muster._types import Batch
from muster.lightning import _internals as internals
from muster.lightning._data import IndexedData, IteratedData, Layout, TrainingData
from muster.lightning._support import refuse
from muster.lightning._validation import Validation


def round_width(trainer: Trainer) -> int:
    """Return the number of batches in a round."""
    return trainer.distributed_sampler_kwargs["num_replicas"]


def undivided_loader(loader: Any) -> Any:
    """Return a loader that also has the samples that its ``DistributedSampler`` leaves to other processes."""
    if isinstance(loader, DataLoader) and type(loader.sampler) in (DistributedSampler, DistributedSamplerWrapper):
        return internals.with_sampler(loader, _AllReplicas(loader.sampler))
    for part in unwrap_all(loader):
        if isinstance(part, DistributedSampler) and part.num_replicas > 1:
            refuse(f"this {type(part).__name__}", "it would leave out the samples of the other processes")
    return loader


def create_round_data(
    trainer: Trainer, loader: Any, seed: int, limit: int | None, indexed_type: type[IndexedData]
) -> TrainingData:
    """Return the training data of all members, given a member's loader."""
    width = round_width(trainer)
    per_step = trainer.accumulate_grad_batches
    rounds, bypass = _read_in_rounds(trainer, loader)
    if isinstance(rounds, _MemberLoaders):
        return _IteratedRounds(rounds, GroupLayout(per_step, width, min_size=1, width=width), seed, limit)
    data = indexed_type(rounds, GroupLayout(per_step, rounds.batch_size, min_size=1, width=width), seed, limit)
    data.bypass = bypass
    return data


def _read_in_rounds(trainer: Trainer, loader: Any) -> tuple["DataLoader[Any] | _MemberLoaders", Bypass | None]:
    """Return a loader of whole rounds, given a member's loader. Member ``i`` takes the rows ``i::width`` of each."""
    width = round_width(trainer)
    where = trainer._launch_mode.rounds_clause
    advice = "all processes need equally many batches, from a DataLoader with a map-style dataset and a batch_size"
    if not isinstance(loader, DataLoader):
        refuse(f"a {type(loader).__name__} as a loader {where}", advice)
    if isinstance(loader.dataset, IterableDataset):
        refuse(f"an IterableDataset {where}", advice)
    batcher = loader.batch_sampler
    if type(batcher) is not BatchSampler:
        refuse(f"a custom batch_sampler or batch_size=None {where}", advice)
    sampler = cast("DistributedSampler[int]", batcher.sampler)
    if type(sampler) not in (DistributedSampler, DistributedSamplerWrapper) or sampler.num_replicas != width:
        refuse(
            f"this {type(sampler).__name__} {where}",
            f"it needs use_distributed_sampler=True, or a plain DistributedSampler with num_replicas={width}",
        )
    if (bypass := Bypass.of(loader)) is None:
        return _MemberLoaders(loader, _AllReplicas(sampler), width), None
    size = batcher.batch_size * width
    return with_sampling(loader, sampler=_AllReplicas(sampler), batch_size=size, drop_last=batcher.drop_last), bypass


@dataclass(frozen=True)
class GroupLayout(Layout):
    """The division of rounds among shards, and of each round among ``width`` members."""

    width: int

    def num_parts(self, num_shards: int) -> int:
        return 1

    def parts(self, batches: Sequence[range], shard: int, num_shards: int) -> list[tuple[int, range]]:
        rounds = rounds_of(len(batches), shard, num_shards, self.width)
        return [(number, batches[number][shard % self.width :: self.width]) for number in rounds]


class _IteratedRounds(IteratedData):
    def _rows(self, element: Any) -> Sequence[Batch]:
        return element


class RoundValidation(Validation):
    """Each round is one chunk per member, all with the same ``batch_idx``.

    For a loader with its own iteration, all batches of a member are one chunk.
    """

    def __init__(self, trainer: Trainer, *arguments: Any) -> None:
        self._width = round_width(trainer)
        super().__init__(trainer, *arguments)
        self._chunks = [chunk for chunk in self._chunks for _ in range(self._width)]
        self.num_chunks = len(self._chunks)

    def _find_loaders(self) -> list[Any]:
        return [_read_in_rounds(self._trainer, loader)[0] for loader in super()._find_loaders()]

    def _replica_of(self, chunk: int) -> int:
        return self._trainer._launch_mode.replica_of(chunk % self._width, self._width)

    def _read(self, chunk: int) -> Iterator[Batch]:
        number, batch = self._chunks[chunk]
        if isinstance(self._loaders[number], OwnIteration):
            yield from (batches[chunk % self._width] for batches in super()._read(chunk))
            return
        starts = self._loaders[number].epoch(0).starts
        offsets = range(starts[batch] + chunk % self._width, starts[batch + 1], self._width)
        yield self._loaders[number].read_at([(0, offset) for offset in offsets])


class _MemberLoaders:
    """A copy of a loader for each member, as Lightning creates it there. Yields the batches of each round."""

    def __init__(self, loader: DataLoader[Any], whole: "_AllReplicas", width: int) -> None:
        # The sampler may shuffle each time that it is iterated.
        indices = cache(lambda: list(whole))
        self._forget_order = indices.cache_clear
        samplers = [_MemberSampler(whole, indices, number, width) for number in range(width)]
        self.loaders = [internals.with_sampler(loader, sampler) for sampler in samplers]

    def __len__(self) -> int:
        return len(self.loaders[0])

    def __iter__(self) -> Iterator[tuple[Batch, ...]]:
        self._forget_order()
        return zip(*self.loaders, strict=True)


class _MemberSampler:
    """One member's part of the ``indices`` of all members."""

    def __init__(self, whole: "_AllReplicas", indices: Callable[[], list[Any]], number: int, width: int) -> None:
        self.sampler = whole
        self._indices = indices
        self._number = number
        self._width = width

    def set_epoch(self, epoch: int) -> None:
        self.sampler.set_epoch(epoch)

    def __len__(self) -> int:
        return len(self.sampler) // self._width

    def __iter__(self) -> Iterator[Any]:
        return iter(self._indices()[self._number :: self._width])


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
