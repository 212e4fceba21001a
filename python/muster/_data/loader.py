"""Reads a ``DataLoader``'s samples by step and shard, so that any rank can read any part of any batch."""

import hashlib
import math
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice, pairwise
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from muster._data.generators import OwnedGenerators
from muster._data.loader_parts import bases_of, index_sampler, length_of
from muster._data.sampler_replay import SamplerReplay, name_of
from muster._data.samples import (
    BatchPosition,
    even_slice,
    read_sample,
    set_epoch,
    shard_slice,
    single_threaded,
    unwrap_all,
)
from muster._internals import pytorch
from muster._random import seed_for
from muster._types import Batch


class Epoch:
    """The indices that a loader's sampler yields in one epoch."""

    def __init__(self, batches: Iterator[list[Any]], limit: int | None) -> None:
        self.indices: list[Any] = []
        # The position in `indices` at which each batch starts, followed by the number of indices.
        self.starts = array("q", [0])
        for batch in islice(batches, limit):
            self.indices += batch
            self.starts.append(len(self.indices))
        self.num_batches = len(self.starts) - 1
        self._hash = hashlib.sha256(repr(self.indices).encode())
        self.digest = self.digest_with(self.starts)
        # Whether the sampler yielded more batches than its length.
        self.is_truncated = False

    def digest_with(self, starts: Sequence[int]) -> bytes:
        """Return the digest that the epoch would have if these were its ``starts``."""
        is_whole = starts[-1] == len(self.indices)
        digest = self._hash.copy() if is_whole else hashlib.sha256(repr(self.indices[: starts[-1]]).encode())
        digest.update(array("q", starts).tobytes())
        return digest.digest()[:8]


class Batches:
    """The batches of a map-style loader. Their order and contents depend only on the seed and the epoch."""

    def __init__(self, loader: DataLoader[Any], seed: int, limit: int | None = None, reads_all: bool = False) -> None:
        """A sampler's length may be an estimate. As in trainers, an epoch ends there, unless ``reads_all`` is set."""
        if isinstance(loader.dataset, IterableDataset):
            raise TypeError(
                f"{type(loader.dataset).__name__} is an IterableDataset, whose batches cannot be divided among ranks by"
                " index; pass a dataset with __len__ and __getitem__"
            )
        self.loader = loader
        self.seed = seed
        self._reads_all = reads_all
        self._owned = OwnedGenerators(loader.dataset, loader.collate_fn)
        # Set for a dataset with a cursor. It returns a function that undoes the reads since the call.
        self.save_dataset: Callable[[], Callable[[], None]] | None = None
        self._is_batched = loader.batch_sampler is not None
        self._sampler: Any = index_sampler(loader)
        self._samplers = unwrap_all(self._sampler)
        reject_distributed_sampler(loader)
        self._generators = sampler_generators(self._samplers)
        self._sampler_length = length_of(self._sampler)
        self._dataset_length = length_of(loader.dataset)
        limits = [number for number in (self._sampler_length, limit) if number is not None]
        if not limits:
            raise TypeError(
                f"{name_of(self._samplers, loader.dataset)} has no length, so the number of steps in an epoch is"
                " unknown; give it a __len__, or pass batches_per_epoch to run.steps"
            )
        self.max_batches = min(limits)
        if not self.max_batches:
            raise ValueError("the DataLoader has no batches; check that its dataset found its files, and drop_last")
        self._epochs: dict[int, Epoch] = {}
        # Set if a sampler's order depends on its earlier epochs.
        self._replay: SamplerReplay | None = None
        first = self._find_first_epoch()
        self.num_samples = len(first.indices)
        self._num_batches = first.num_batches

    def __len__(self) -> int:
        """Return the number of batches in the first epoch."""
        return self._num_batches

    def epoch(self, number: int) -> Epoch:
        """Return the indices of an epoch."""
        if number not in self._epochs:
            # Keep the previous epoch, because prefetching alternates between the two around their boundary.
            self._epochs = {known: epoch for known, epoch in self._epochs.items() if known == number - 1}
            self._epochs[number] = self._sample_epoch(number)
        return self._epochs[number]

    def read(self, batch: int) -> Batch:
        """Return a whole batch of the first epoch."""
        starts = self.epoch(0).starts
        return self.read_at([(0, offset) for offset in range(starts[batch], starts[batch + 1])])

    def read_at(self, positions: list[tuple[int, int]]) -> Batch:
        """Collate the samples at ``(epoch, offset)`` pairs of one epoch, identically in every process."""
        epoch, _ = positions[0]
        restore_dataset = self.save_dataset() if self.save_dataset else None

        def read() -> Batch:
            # This function may be called twice.
            if restore_dataset:
                restore_dataset()
            return self._read_at(epoch, positions)

        return self._owned.read(epoch, read)

    def _read_at(self, epoch: int, positions: list[tuple[int, int]]) -> Batch:
        dataset = self.loader.dataset
        indices = self.epoch(epoch).indices
        with single_threaded():
            if self._is_batched and (fetch := pytorch.replaced_fetcher(self.loader)):
                self._owned.seed(self.seed, *positions[0])
                return fetch([indices[offset] for _, offset in positions])
            if self._is_batched and getattr(dataset, "__getitems__", None):
                self._owned.seed(self.seed, *positions[0])
                samples = _read_batch(dataset, [indices[offset] for _, offset in positions])
            else:
                seeded = self._owned.seed_each(self.seed, positions)
                samples = [read_sample(dataset, indices[offset]) for _, offset in seeded]
            return self.loader.collate_fn(samples if self._is_batched else samples[0])

    def check_length(self) -> None:
        """Raise an error if the dataset has grown or shrunk."""
        if (length := length_of(self.loader.dataset)) != self._dataset_length:
            raise RuntimeError(
                f"the DataLoader's length changed from {self._dataset_length} samples to {length}, so steps no longer"
                " identify their samples; keep it constant, or use one phase (run.steps call) for each length"
            )

    def _find_first_epoch(self) -> Epoch:
        """Return the first epoch, and make sure that another process can reproduce it."""
        replay = SamplerReplay(self._samplers, self.loader.dataset)
        first = self.epoch(0)
        if self._sample_epoch(0).digest == first.digest:
            return first
        self._replay = replay
        if replay.start() and self._sample_epoch(0).digest == first.digest:
            return first
        raise ValueError(
            f"{name_of(self._samplers, self.loader.dataset)} yields another order each time, which a restarted rank"
            " could not reproduce; give it a seed, or shuffle with the global generators of torch, random or numpy"
        )

    def _sample_epoch(self, number: int) -> Epoch:
        return self._replay.sample(number, self._iterate) if self._replay else self._iterate(number)

    def _iterate(self, number: int) -> Epoch:
        with torch.random.fork_rng([]):
            seed_sampler(self._sampler, self._generators, self.seed, number)
            batches: Iterator[Any] = iter(self._sampler)
            if not self._is_batched:
                batches = ([index] for index in batches)
            batches = ([_to_builtin(index) for index in batch] for batch in batches)
            epoch = Epoch(batches, None if self._reads_all else self.max_batches)
            epoch.is_truncated = self.max_batches == self._sampler_length and next(batches, None) is not None
        if not epoch.num_batches:
            raise RuntimeError(
                f"{name_of(self._samplers, self.loader.dataset)} yields no batch in epoch {number + 1}; it must start"
                " over each time that it is iterated"
            )
        return epoch


class LoaderPlan:
    """The assignment of a loader's samples to steps and shards. A step takes ``accumulate`` consecutive batches.

    Each epoch has ``steps_per_epoch`` step numbers. If its sampler ends early, the last ones are unused.
    """

    def __init__(self, batches: Batches, accumulate: int, keep_whole: bool = False) -> None:
        """With ``keep_whole``, batches are split only if there are more shards than ``accumulate``."""
        self.batches = batches
        self._accumulate = accumulate
        self._keep_whole = keep_whole
        self.steps_per_epoch = math.ceil(batches.max_batches / accumulate)
        self.read_at = batches.read_at
        self._epoch: int | None = None
        # The last result of `order_digest`, and its epoch.
        self._order_digest = b""
        self._digested_epoch: Epoch | None = None

    def batch_position(self, step: int) -> BatchPosition:
        """Return the position of a step in its epoch."""
        epoch, index = divmod(step, self.steps_per_epoch)
        batch_size = sum(map(len, self.offsets(step)))
        return BatchPosition(epoch, index, ends_epoch=index + 1 == self.num_steps(epoch), batch_size=batch_size)

    def num_steps(self, epoch: int) -> int:
        """Return the number of steps that an epoch uses."""
        return math.ceil(self.batches.epoch(epoch).num_batches / self._accumulate)

    def select(self, step: int) -> None:
        """Prepare the dataset for reading a step."""
        if (epoch := step // self.steps_per_epoch) != self._epoch:
            self._epoch = epoch
            seed_for(self.batches.seed, epoch, -1)
            set_epoch(self.batches.loader.dataset, epoch)
        self.batches.check_length()

    def order_digest(self, step: int) -> bytes:
        """Return a digest of the samples of each step in a step's epoch, however they are divided into batches."""
        epoch = self._epoch_of(step)
        if self._digested_epoch is not epoch:
            starts = epoch.starts[:: self._accumulate]
            # With `drop_last`, the samples of an incomplete step depend on the batch size.
            if starts[-1] != epoch.starts[-1] and not getattr(self.batches.loader.batch_sampler, "drop_last", False):
                starts.append(epoch.starts[-1])
            self._order_digest = epoch.digest_with(starts)
            self._digested_epoch = epoch
        return self._order_digest

    def batch_digests(self, step: int) -> list[bytes]:
        """Return the values of ``Epoch.digest`` for all batch sizes that give the same steps."""
        epoch = self._epoch_of(step)
        length = len(epoch.indices)
        step_size = self._accumulate * epoch.starts[1]
        has_equal_steps = list(epoch.starts[: -1 : self._accumulate]) == list(range(0, length, step_size))
        if not has_equal_steps:
            return [epoch.digest]
        return [epoch.digest, *(epoch.digest_with([*range(0, length, size), length]) for size in _divisors(step_size))]

    def lengths_with_other_batches(self) -> list[tuple[int, int]]:
        """Return the numbers of samples and steps that ``drop_last`` leaves if a step has batches of another size."""
        batcher = self.batches.loader.batch_sampler
        if not (type(batcher) is BatchSampler and batcher.drop_last and (length := length_of(batcher.sampler))):
            return []
        step_size = self._accumulate * batcher.batch_size
        counts = (length - length % size for size in _divisors(step_size))
        return [(count, math.ceil(count / step_size)) for count in counts]

    def offsets(self, step: int) -> list[range]:
        """Return, for each batch of a step, the offsets of its samples in their epoch."""
        first = step % self.steps_per_epoch * self._accumulate
        starts = self._epoch_of(step).starts[first : first + self._accumulate + 1]
        return [range(start, stop) for start, stop in pairwise(starts)]

    def split_offsets(self, step: int, shard: int, num_shards: int) -> list[range]:
        """Return a shard's offsets, grouped by batch, because samples of different batches may not collate."""
        batches = self.offsets(step)
        if self._keep_whole and num_shards <= self._accumulate:
            return batches[even_slice(len(batches), shard, num_shards)]
        batch_offsets = range(batches[0].start, batches[-1].stop)
        full_length = self._accumulate * self._epoch_of(step).starts[1]
        shard_offsets = batch_offsets[shard_slice(len(batch_offsets), shard, num_shards, full_length)]
        return [range(max(batch.start, shard_offsets.start), min(batch.stop, shard_offsets.stop)) for batch in batches]

    def parts(self, step: int, shard: int, num_shards: int) -> list[list[tuple[int, int]]]:
        """Return the ``(epoch, offset)`` pairs of each group of :meth:`split_offsets` that has samples."""
        epoch = step // self.steps_per_epoch
        return [[(epoch, offset) for offset in part] for part in self.split_offsets(step, shard, num_shards) if part]

    def indices(self, step: int, shard: int, num_shards: int) -> list[Any]:
        """Return the dataset indices of a shard."""
        indices = self._epoch_of(step).indices
        return [indices[offset] for part in self.split_offsets(step, shard, num_shards) for offset in part]

    def _epoch_of(self, step: int) -> Epoch:
        return self.batches.epoch(step // self.steps_per_epoch)


def reject_distributed_sampler(loader: object) -> None:
    """Raise an error if a loader, or one that it wraps, leaves samples to other processes."""
    for sampler in (part for base in bases_of(loader) for part in unwrap_all(index_sampler(base))):
        if isinstance(sampler, DistributedSampler):
            raise TypeError(
                f"{type(sampler).__name__} gives each rank its own samples, but Muster divides every batch among"
                " the ranks itself; remove it, and pass shuffle=True and the global batch size to the DataLoader"
            )


def sampler_generators(samplers: Sequence[object]) -> list[tuple[torch.Generator, int]]:
    """Return the ``generator`` attributes of samplers, each with its seed."""
    generators = (getattr(sampler, "generator", None) for sampler in samplers)
    return [(each, each.initial_seed()) for each in generators if isinstance(each, torch.Generator)]


def seed_sampler(sampler: object, generators: Sequence[tuple[torch.Generator, int]], seed: int, epoch: int) -> None:
    """Prepare a sampler and the global generators for an epoch, given the result of :func:`sampler_generators`."""
    seed_for(seed, epoch)
    for generator, initial_seed in generators:
        generator.manual_seed(initial_seed ^ torch.initial_seed())
    set_epoch(sampler, epoch)


def initialize_worker(loader: DataLoader[Any], number: int, num_workers: int) -> None:
    """Call the loader's ``worker_init_fn`` in a prefetch process, with ``get_worker_info()`` set as it expects."""
    if loader.worker_init_fn is not None:
        _set_worker_info(loader, number, num_workers)
        loader.worker_init_fn(number)


@contextmanager
def single_worker_info(loader: DataLoader[Any]) -> Iterator[None]:
    """Make ``get_worker_info()`` describe this process as the loader's only worker, if it is meant to have workers."""
    previous = torch.utils.data.get_worker_info()
    if loader.num_workers:
        _set_worker_info(loader, number=0, num_workers=1)
    try:
        yield
    finally:
        pytorch.set_worker_info(previous)


def _set_worker_info(loader: DataLoader[Any], number: int, num_workers: int) -> None:
    pytorch.set_worker_info(pytorch.create_worker_info(loader.dataset, number=number, num_workers=num_workers))


def _read_batch(dataset: Any, indices: list[Any]) -> Any:
    try:
        return dataset.__getitems__(indices)
    except Exception as error:
        name = type(dataset).__name__
        raise RuntimeError(f"cannot read samples {indices} of {name}: {type(error).__name__}: {error}") from error


def _divisors(number: int) -> list[int]:
    return [divisor for divisor in range(1, number + 1) if number % divisor == 0]


def _to_builtin(index: object) -> Any:
    """Convert an index from a tensor or NumPy type, whose ``repr`` is abbreviated and differs between versions."""
    return index.tolist() if hasattr(index, "tolist") else index
