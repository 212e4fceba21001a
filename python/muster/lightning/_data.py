"""Training data as Lightning sees it: a step has ``accumulate_grad_batches`` batches, and no micro-batch spans two."""

import copy
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

from torch.utils.data import DataLoader

from muster._data import share_of, single_threaded
from muster._loader import Batches, LoaderPlan
from muster._random import seed_for
from muster._sources import IterableSource, LoaderSource, MicroBatch, ShardData
from muster._stream import digest_of


@dataclass(frozen=True)
class Layout:
    """The division of a step's batches among shards."""

    batches_per_step: int
    num_shards: int

    @property
    def num_parts(self) -> int:
        """The number of micro-batches per batch. Batches stay whole unless each can have two shards."""
        return max(1, self.num_shards // self.batches_per_step)

    def parts(self, batches: Sequence[range], shard: int) -> list[tuple[int, range]]:
        """Return the batch number and the rows of each micro-batch of a shard."""
        parts = [
            (number, rows[share_of(len(rows), part, self.num_parts)])
            for number, rows in enumerate(batches)
            for part in range(self.num_parts)
        ]
        return [(number, rows) for number, rows in parts[share_of(len(parts), shard, self.num_shards)] if rows]


class _Plan(LoaderPlan):
    """A loader's steps. Each micro-batch is a pair of the batch's number in the step and the collated samples."""

    def batches(self, step: int) -> tuple[int, list[range]]:
        """Return the epoch of a step, and the offsets of each of its batches."""
        epoch, index = divmod(step, self.steps_per_epoch)
        starts = self._batches.epoch(epoch).starts[index * self._accumulate : (index + 1) * self._accumulate + 1]
        return epoch, [range(start, end) for start, end in pairwise(starts)]

    def positions(self, step: int, shard: int, num_shards: int) -> list[tuple[int, int]]:
        epoch, batches = self.batches(step)
        parts = Layout(self._accumulate, num_shards).parts(batches, shard)
        return [(epoch, offset) for _, rows in parts for offset in rows]

    def read(self, step: int, shard: int, num_shards: int) -> list[MicroBatch]:
        epoch, batches = self.batches(step)
        parts = Layout(self._accumulate, num_shards).parts(batches, shard)
        return [((number, self.read_at([(epoch, row) for row in rows])), len(rows)) for number, rows in parts]


class IndexedData(LoaderSource):
    """A map-style loader."""

    def __init__(self, loader: DataLoader[Any], per_step: int, seed: int, limit: int | None) -> None:
        batches = Batches(loader, seed, limit)
        super().__init__(batches, per_step, seed, None, loader.num_workers)
        self._steps = _Plan(batches, per_step)
        self._plan = self._micro_batches = self._steps  # type: ignore[assignment]

    def sizes(self) -> list[int]:
        """Return the number of samples in each batch of the selected step."""
        return [len(rows) for rows in self._steps.batches(self._number)[1]]

    def read_batch(self, number: int) -> Any:
        """Return a whole batch of the selected step."""
        epoch, batches = self._steps.batches(self._number)
        return self._steps.read_at([(epoch, offset) for offset in batches[number]])


class IterableData(IterableSource):
    """A loader over an ``IterableDataset``."""

    def __init__(self, loader: DataLoader[Any], per_step: int, seed: int, limit: int | None) -> None:
        super().__init__(loader, per_step, seed, None, limit)
        self._per_step = per_step

    def sizes(self) -> list[int]:
        """Return the number of samples in each batch of the selected step."""
        size, total = self._loader.batch_size or 1, len(self._samples)
        return [min(size, total - start) for start in range(0, total, size)]

    def read(self, shard: int) -> ShardData:
        parts = Layout(self._per_step, self.num_shards).parts(self._batches(), shard)
        micro_batches = [((number, self._collate(rows)), len(rows)) for number, rows in parts]
        digest = digest_of([self._samples[row] for _, rows in parts for row in rows])
        return ShardData(micro_batches, digest, self._report(shard))

    def read_batch(self, number: int) -> Any:
        """Return a whole batch of the selected step."""
        return self._collate(self._batches()[number])

    def _batches(self) -> list[range]:
        return [range(start, end) for start, end in pairwise(accumulate(self.sizes(), initial=0))]

    def _collate(self, rows: range) -> Any:
        seed_for(self._seed, self._epoch, self._index, rows.start)
        samples = copy.deepcopy(self._samples[rows.start : rows.stop])
        with single_threaded():
            return self._loader.collate_fn(samples if self._loader.batch_size else samples[0])
