"""The training data of a Lightning trainer, divided into micro-batches.

A step has ``accumulate_grad_batches`` batches, and no micro-batch spans two of them. The micro-batches are distributed
over the shards.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Any

from torch import nn
from torch.utils.data import DataLoader

from muster._data.contents import copy_of, digest_of
from muster._data.iterated import IteratedSource
from muster._data.loader import Batches, LoaderPlan
from muster._data.samples import count_samples, even_slice, shard_slice
from muster._data.sequential import IterableSource
from muster._data.sources import LoaderSource, MicroBatch, ShardData
from muster._tensors import traversal
from muster._types import Batch


@dataclass(frozen=True)
class Layout:
    """The division of a step's batches among shards."""

    batches_per_step: int
    # The number of samples in a full batch, or None with a custom batch sampler. It is 1 if the dataset yields whole
    # batches.
    batch_size: int | None
    # The number of samples below which a micro-batch is not split further.
    min_size: int

    @staticmethod
    def of(loader: DataLoader[Any], batches_per_step: int, module: nn.Module) -> "Layout":
        """Return the layout for a loader. With ``BatchNorm1d``, a micro-batch needs at least two samples."""
        needs_pairs = any(isinstance(part, nn.BatchNorm1d) for part in traversal.modules(module))
        batch_size = 1 if loader.batch_sampler is None else loader.batch_size
        return Layout(batches_per_step, batch_size, min_size=2 if needs_pairs else 1)

    def num_parts(self, num_shards: int) -> int:
        """Return the number of micro-batches per full batch. Splitting requires at least two shards per batch."""
        count = num_shards // self.batches_per_step
        if self.batch_size:
            count = min(count, self.batch_size // self.min_size)
        return max(1, count)

    def parts(self, batches: Sequence[range], shard: int, num_shards: int) -> list[tuple[int, range]]:
        """Return the batch number and the rows of each micro-batch of a shard."""
        count = self.num_parts(num_shards)
        full_length = self.batch_size or self.min_size * count
        indices = range(len(batches) * count)
        parts = []
        for index in indices[even_slice(len(indices), shard, num_shards)]:
            number, part = divmod(index, count)
            batch = batches[number]
            if rows := batch[shard_slice(len(batch), part, count, full_length)]:
                parts.append((number, rows))
        return parts


class _Plan(LoaderPlan):
    """A loader's steps, divided by a :class:`Layout`."""

    def __init__(self, batches: Batches, layout: Layout) -> None:
        super().__init__(batches, layout.batches_per_step)
        self._layout = layout

    def split_offsets(self, step: int, shard: int, num_shards: int) -> list[range]:
        return [rows for _, rows in self._layout.parts(self.offsets(step), shard, num_shards)]


class IndexedData(LoaderSource):
    """A map-style loader. Each micro-batch is a pair of the batch's number in the step and the collated samples."""

    def __init__(self, loader: DataLoader[Any], layout: Layout, seed: int, limit: int | None) -> None:
        super().__init__(_Plan(Batches(loader, seed, limit), layout), micro_batch_size=None, workers=loader.num_workers)
        self.layout = layout

    def sizes(self) -> list[int]:
        """Return the number of samples in each batch of the selected step."""
        return [len(rows) for rows in self._loader_plan.offsets(self._number)]

    def read(self, shard: int) -> ShardData:
        data = super().read(shard)
        parts = self.layout.parts(self._loader_plan.offsets(self._number), shard, self.num_shards)
        pairs = zip(parts, data.micro_batches, strict=True)
        return replace(data, micro_batches=[((number, batch), size) for (number, _), (batch, size) in pairs])

    def read_batch(self, number: int) -> Batch:
        """Return a whole batch of the selected step."""
        plan = self._loader_plan
        epoch = self._number // plan.steps_per_epoch
        return plan.read_at([(epoch, offset) for offset in plan.offsets(self._number)[number]])


class IterableData(IterableSource):
    """A loader over an ``IterableDataset``."""

    def __init__(self, loader: DataLoader[Any], layout: Layout, seed: int, limit: int | None) -> None:
        super().__init__(loader, layout.batches_per_step, seed, micro_batch_size=None, limit=limit)
        self.layout = layout

    def sizes(self) -> list[int]:
        """Return the number of samples in each batch of the selected step."""
        size = self._loader.batch_size or 1
        total = len(self._samples)
        return [min(size, total - start) for start in range(0, total, size)]

    def read(self, shard: int) -> ShardData:
        parts = self.layout.parts(self._batches(), shard, self.num_shards)
        micro_batches = [_micro_batch(self._loader, number, self._collate(rows), rows) for number, rows in parts]
        digest = digest_of([self._samples[row] for _, rows in parts for row in rows])
        return ShardData(micro_batches, digest, self._report(shard))

    def read_batch(self, number: int) -> Batch:
        """Return a whole batch of the selected step."""
        return self._collate(self._batches()[number])

    def _batches(self) -> list[range]:
        return [range(start, end) for start, end in pairwise(accumulate(self.sizes(), initial=0))]

    def _collate(self, rows: range) -> Batch:
        return self._collate_all([self._samples[rows.start : rows.stop]], rows.start)[0]


class IteratedData(IteratedSource):
    """A loader with its own iteration. Each of its batches stays whole, and counts as one row of the layout."""

    def __init__(self, loader: Any, layout: Layout, seed: int, limit: int | None) -> None:
        super().__init__(loader, layout.batches_per_step, seed, limit)
        self.layout = layout

    def sizes(self) -> list[int]:
        """Return the number of rows in each batch of the selected step."""
        return [len(self._rows(element)) for element in self.batches()]

    def read(self, shard: int) -> ShardData:
        elements = self.batches()
        micro_batches = []
        for number, rows in self.layout.parts(list(map(range, self.sizes())), shard, self.num_shards):
            batch, size = self._micro_batch(self._rows(elements[number])[rows.start])
            micro_batches.append(((number, batch), size))
        return self._shard_data(shard, micro_batches)

    def example(self, shard: int) -> MicroBatch:
        batch, size = self._micro_batch(self.read_batch(0))
        return (0, batch), size

    def read_batch(self, number: int) -> Batch:
        """Return the first row of a batch of the selected step."""
        return copy_of(self._rows(self.batches()[number])[0])

    def num_samples_in(self, batch: Batch) -> int:
        return sum(count_samples(row) or 1 for row in self._rows(batch))

    def _rows(self, element: Any) -> Sequence[Batch]:
        return [element]


TrainingData = IndexedData | IterableData | IteratedData


def _micro_batch(loader: DataLoader[Any], number: int, batch: Batch, rows: range) -> MicroBatch:
    """Return a micro-batch with its number of samples. With ``batch_size=None``, one row is a whole batch."""
    num_samples = len(rows) if loader.batch_sampler is not None else (count_samples(batch) or 1)
    return (number, batch), num_samples
