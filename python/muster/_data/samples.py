"""Deterministic assignment of samples to steps and shards, and batch loading."""

import hashlib
from array import array
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, is_dataclass
from itertools import chain, repeat
from typing import Any

import torch
from torch.utils.data import IterableDataset, Subset, TensorDataset, default_collate

from muster._data.generators import OwnedGenerators
from muster._internals import others
from muster._types import Batch, Sample

# The attributes through which PyTorch and Hugging Face Datasets wrap samplers and datasets.
_WRAPPED = ("batch_sampler", "sampler", "dataset", others.WRAPPED_EXAMPLES, "ex_iterable")
_WRAPPED_LISTS = ("datasets", "ex_iterables")


@dataclass(frozen=True)
class BatchPosition:
    """The position of a batch in the data. A value is None if it is known only after all shards have been read."""

    epoch: int
    # The number of earlier batches that began in this epoch.
    index: int
    ends_epoch: bool | None
    batch_size: int | None


class IndexedDataset:
    """A map-style dataset whose samples are read reproducibly by index."""

    def __init__(self, dataset: Any, seed: int) -> None:
        name = type(dataset).__name__
        is_map_style = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
        if not is_map_style or isinstance(dataset, IterableDataset):
            raise TypeError(
                f"{name} has no length or cannot be indexed, so reading each sample exactly once is impossible;"
                " pass a dataset with __len__ and __getitem__, or for training, a DataLoader or a muster.Stream"
            )
        self.dataset = dataset
        self.length = len(dataset)
        if not self.length:
            raise ValueError(f"{name} is empty: its length is 0; check that it found its files")
        self._seed = seed
        self._generators = OwnedGenerators(dataset)

    def read_at(self, positions: list[tuple[int, int]]) -> Batch:
        """Collate the samples at ``(epoch, index)`` pairs as a ``DataLoader`` would, identically in every process."""
        dataset: Any = self.dataset
        # The indices in the dataset that the subsets wrap.
        inner = [index for _, index in positions]
        while type(dataset) is Subset:
            inner = [dataset.indices[index] for index in inner]
            dataset = dataset.dataset
        if type(dataset) is TensorDataset:
            return [tensor[inner] for tensor in dataset.tensors]
        first_epoch, _ = positions[0]
        return self._generators.read(first_epoch, lambda: self._read(dataset, inner, positions))

    def _read(self, dataset: Any, inner: list[int], positions: list[tuple[int, int]]) -> Batch:
        with single_threaded():
            # A sample's randomness depends only on the run's seed, the epoch and the index.
            seeded = self._generators.seed_each(self._seed, positions)
            samples = [read_sample(dataset, index) for index, _ in zip(inner, seeded, strict=True)]
            return _collate(dataset, inner, samples)


class Samples(IndexedDataset):
    """A dataset in training order. Each epoch is a different permutation, derived from the seed."""

    def __init__(self, dataset: Any, batch_size: int, seed: int) -> None:
        super().__init__(dataset, seed)
        if batch_size < 1:
            raise ValueError(f"batch_size must be at least 1, got {batch_size}")
        self.batch_size = batch_size
        self._orders: dict[int, list[int]] = {}

    def batch_position(self, step: int) -> BatchPosition:
        """Return the position of a step. It belongs to the epoch of its first sample."""
        epoch, offset = divmod(step * self.batch_size, self.length)
        ends_epoch = offset + self.batch_size >= self.length
        return BatchPosition(epoch, offset // self.batch_size, ends_epoch, self.batch_size)

    def indices(self, step: int, shard: int, num_shards: int) -> list[int]:
        """Return the sample indices of a shard. Steps take consecutive samples, and may span epoch boundaries."""
        return [index for _, index in self.positions(step, shard, num_shards)]

    def parts(self, step: int, shard: int, num_shards: int) -> list[list[tuple[int, int]]]:
        """Return the groups of a shard's positions that may be collated together."""
        return [self.positions(step, shard, num_shards)]

    def positions(self, step: int, shard: int, num_shards: int) -> list[tuple[int, int]]:
        """Return the ``(epoch, index)`` pair of each sample in a shard."""
        rows = even_slice(self.batch_size, shard, num_shards)
        size = rows.stop - rows.start
        first = step * self.batch_size + rows.start
        positions: list[tuple[int, int]] = []
        while len(positions) < size:
            epoch, offset = divmod(first + len(positions), self.length)
            indices = self._order(epoch)[offset : offset + size - len(positions)]
            positions += zip(repeat(epoch), indices)
        return positions

    def _order(self, epoch: int) -> list[int]:
        if epoch not in self._orders:
            # Keep the previous epoch's order, because a step can span two epochs.
            self._orders = {known: order for known, order in self._orders.items() if known == epoch - 1}
            generator = torch.Generator().manual_seed(self._seed * 1_000_003 + epoch)
            self._orders[epoch] = torch.randperm(self.length, generator=generator).tolist()
        return self._orders[epoch]

    def read(self, step: int, shard: int, num_shards: int) -> Batch:
        """Return the batch for a shard of a step."""
        return self.read_at(self.positions(step, shard, num_shards))


@contextmanager
def single_threaded() -> Iterator[None]:
    """Read samples with one thread, as prefetch processes do. The thread count affects floating-point sums."""
    num_threads = torch.get_num_threads()
    if num_threads > 1:
        torch.set_num_threads(1)
    try:
        yield
    finally:
        if num_threads > 1:
            torch.set_num_threads(num_threads)


def read_sample(dataset: Any, index: Any) -> Sample:
    """Return ``dataset[index]``, or raise an error that names the sample."""
    try:
        return dataset[index]
    except Exception as error:
        name = type(dataset).__name__
        raise RuntimeError(f"cannot read sample {index} of {name}: {type(error).__name__}: {error}") from error


def even_slice(length: int, number: int, count: int) -> slice:
    """Return one of ``count`` consecutive parts of a sequence, whose lengths differ by at most 1."""
    return slice(length * number // count, length * (number + 1) // count)


def shard_slice(length: int, shard: int, num_shards: int, full_length: int | None) -> slice:
    """Return a shard of a batch. BatchNorm needs two samples, so a short batch may leave shards empty."""
    if full_length and full_length >= 2 * num_shards:
        num_shards = min(num_shards, max(1, length // 2))
    return even_slice(length, shard, num_shards) if shard < num_shards else slice(0, 0)


def describe_batch(shard_sizes: list[int], counts_samples: bool) -> str:
    """Return the line that tells how a step's batch is divided."""
    shards = "1 shard" if len(shard_sizes) == 1 else f"{len(shard_sizes)} shards"
    if not counts_samples:
        return f"global batch of {shards}, for which the program chooses the samples"
    sizes = sorted(set(shard_sizes))
    each = " or ".join(map(str, sizes)) if len(sizes) <= 2 else f"{sizes[0]} to {sizes[-1]}"
    samples = "1 sample" if sum(shard_sizes) == 1 else f"{sum(shard_sizes)} samples"
    return f"global batch of {samples}: {shards} of {each}"


def count_samples(batch: Batch) -> int | None:
    """Return the length of the first tensor or array in a collated batch, if it has one."""
    if getattr(batch, "shape", ()):
        return int(batch.shape[0])
    if is_dataclass(batch):
        batch = [getattr(batch, name) for name in batch.__dataclass_fields__]
    elif isinstance(batch, Mapping):
        batch = list(batch.values())
    elif not isinstance(batch, list | tuple):
        return None
    return next((count for count in map(count_samples, batch) if count is not None), None)


def unwrap_all(source: object) -> list[Any]:
    """Return a loader, sampler or dataset, followed by all those that it wraps."""
    found = [source]
    seen = {id(source)}
    for outer in found:
        fields = getattr(outer, "__dict__", {})
        lists = (fields[name] for name in _WRAPPED_LISTS if isinstance(fields.get(name), list | tuple))
        for value in chain(map(fields.get, _WRAPPED), *lists):
            if hasattr(value, "__dict__") and id(value) not in seen:
                seen.add(id(value))
                found.append(value)
    return found


def set_epoch(source: object, epoch: int) -> None:
    """Call ``set_epoch`` on a loader, sampler or dataset, and on those that it wraps."""
    # The outermost object comes last, because it may forward a different epoch number.
    for part in reversed(unwrap_all(source)):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


def _collate(dataset: Any, indices: list[int], samples: list[Sample]) -> Batch:
    try:
        return default_collate(samples)
    except Exception as error:
        raise RuntimeError(
            f"cannot collate samples {indices} of {type(dataset).__name__} into a batch: {error}"
        ) from error


def digest(indices: list[Any]) -> bytes:
    """Return the SHA-256 digest of sample indices, which identifies the samples that were read."""
    try:
        return hashlib.sha256(array("q", indices).tobytes()).digest()
    except TypeError:
        return hashlib.sha256(repr(indices).encode()).digest()
