"""The training data, in the batches and the order of several stock processes."""

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import torch
from accelerate.data_loader import BatchSamplerShard, SeedableRandomSampler
from accelerate.utils import DataLoaderConfiguration
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from muster._adapter.groups import with_sampling
from muster._data.phases import create_source
from muster._data.samples import set_epoch, unwrap_all
from muster._data.sources import Source
from muster._loop.step import Step
from muster._random import seed_for
from muster._types import StateDict
from muster.accelerate._options import unsupported

if TYPE_CHECKING:
    from muster.accelerate._training import Training


class PreparedLoader(DataLoader):  # type: ignore[type-arg]
    """A prepared loader. ``whole`` is that of a single stock process, and provides the other attributes."""

    def __init__(self, whole: Any, owner: "Training") -> None:
        self.whole = whole
        self._owner = owner
        self.training: TrainingData | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("whole"), name)

    def __iter__(self) -> Any:
        return self._owner.iterate_loader(self)

    def __len__(self) -> int:
        if self.training and self._owner.epochs and self._owner.epochs.batches.differs_from_stock:
            self._owner.warn_script(
                "len(loader) is the number of batches of one shard, but this rank computes another number, so do not"
                " combine it with enumerate's index or a sum of losses; use accelerator.completed_steps and step_loss",
                kind="unknowable",
            )
        return self.training.length() if self.training else len(self.whole)

    @property
    def total_batch_size(self) -> int:
        """The number of samples in one batch of every shard."""
        factor = self.training.num_shards if self.training and not self.training.is_split else 1
        return self.whole.total_batch_size * factor


class TrainingData:
    """Divides a loader among the shards. ``config`` is Accelerate's ``DataLoaderConfiguration``."""

    def __init__(
        self, loader: Any, num_shards: int, config: DataLoaderConfiguration, device: torch.device | None
    ) -> None:
        self.loader = loader
        self.num_shards = num_shards
        self.config = config
        self.device = device
        self.is_split = config.split_batches and num_shards > 1
        self.seed = torch.initial_seed() % (1 << 32)
        self._is_iterable = isinstance(loader.dataset, IterableDataset)
        if self._is_iterable and self.is_split:
            raise unsupported("split_batches with an IterableDataset", "divide batch_size by num_processes instead")
        if not self._is_iterable and loader.batch_sampler is None:
            raise unsupported("a map-style DataLoader with batch_size=None", "pass a batch_size or a batch_sampler")
        if any(isinstance(part, DistributedSampler) for part in unwrap_all(loader)):
            raise unsupported("DistributedSampler", "pass shuffle=True, because prepare divides the batches")
        # The draw is the same as in each of several stock processes. It is saved, because a restarted script may have
        # drawn fewer numbers by now.
        self._shuffle_seed: int | None = None
        sampler: Any = getattr(loader.batch_sampler, "sampler", None)
        if num_shards > 1 and not config.use_seedable_sampler and getattr(sampler, "generator", False) is None:
            self._shuffle_seed = int(torch.empty((), dtype=torch.int64).random_())
            sampler.generator = torch.Generator().manual_seed(self._shuffle_seed)

    def state_dict(self) -> StateDict:
        return {"shuffle_seed": self._shuffle_seed}

    def load_state_dict(self, state_dict: StateDict) -> None:
        saved = state_dict["shuffle_seed"]
        if self._shuffle_seed is not None and saved not in (None, self._shuffle_seed):
            self._shuffle_seed = saved
            batches = self._source._loader_plan.batches
            self._reseed()
            batches.loader.batch_sampler.restart()
            batches._epochs.clear()

    def length(self) -> int:
        """Return the number of batches of the first shard in an epoch."""
        if self._is_iterable:
            return math.ceil(len(self.loader) / self.num_shards)
        return len(self.shard_of(self.loader.batch_sampler, 0))

    def shard_of(self, batches: Any, shard: int) -> Any:
        """Return one process's part of a batch sampler."""
        if self.num_shards == 1:
            return batches
        return BatchSamplerShard(batches, self.num_shards, shard, self.is_split, self.config.even_batches)

    def create_source(self, accumulate: int) -> Source:
        """Return the source whose steps have ``accumulate`` batches in each shard."""
        self._reseed()
        # Like Accelerate's `prepare`, this builds a plain loader, whatever class the script has used.
        if self._is_iterable:
            loader = with_sampling(self.loader, batch_size=self.loader.batch_size, drop_last=self.loader.drop_last)
        else:
            loader = with_sampling(self.loader, batch_sampler=_StepSampler(self, accumulate))
        source: Any = create_source(loader, self.seed, accumulate=self.num_shards * accumulate, keep_whole=True)
        source.is_per_shard = True
        self._source: Any = source
        if self._shuffle_seed is not None:
            # The samples that pad an epoch depend on the seed, so they must not identify the experiment.
            indices = getattr(self.loader.batch_sampler.sampler, "indices", range(len(self.loader.dataset)))
            self._source.indexed_data = lambda: (loader.dataset, indices)
        return source

    def num_accumulated(self, step: Step) -> int:
        """Return the number of batches in each shard of a step. The last step of an epoch may have fewer."""
        if self._is_iterable:
            return math.ceil(len(self._source._samples) / (self.loader.batch_size or 1) / self.num_shards)
        plan = self._source._loader_plan
        return math.ceil(len(plan.offsets(step.epoch * plan.steps_per_epoch + step.index)) / self.num_shards)

    def _reseed(self) -> None:
        if self._shuffle_seed is not None:
            self.loader.batch_sampler.sampler.generator.manual_seed(self._shuffle_seed)


class _Batches:
    """One epoch of a batch sampler, which can be iterated once per shard."""

    def __init__(self, sampler: Any) -> None:
        self._batches = [list(batch) for batch in sampler]
        self.batch_size = getattr(sampler, "batch_size", None)
        self.drop_last = getattr(sampler, "drop_last", False)

    def __iter__(self) -> Iterator[list[Any]]:
        # Accelerate pads the last batch in place.
        return map(list.copy, self._batches)


class _StepSampler:
    """A batch sampler that lists the batches of each step shard by shard, for any epoch."""

    def __init__(self, data: TrainingData, accumulate: int) -> None:
        self._data = data
        self._accumulate = accumulate
        self._epoch = 0
        samplers = [part for part in unwrap_all(data.loader.batch_sampler) if type(part) is not SeedableRandomSampler]
        generators = (getattr(sampler, "generator", None) for sampler in samplers)
        self._generators = [generator for generator in generators if isinstance(generator, torch.Generator)]
        self.restart()

    def restart(self) -> None:
        """Begin the first epoch with the generators as they are now."""
        # The generators' states at the start of the first epoch, and of the one after the last that was sampled.
        self._states = {0: self._read_states()}

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def __len__(self) -> int:
        data = self._data
        return sum(len(data.shard_of(data.loader.batch_sampler, shard)) for shard in range(data.num_shards))

    def __iter__(self) -> Iterator[list[Any]]:
        if self._generators:
            for epoch in range(max(known for known in self._states if known <= self._epoch), self._epoch):
                self._sample(epoch)
        batches = self._sample(self._epoch)
        shards = [list(iter(self._data.shard_of(batches, shard))) for shard in range(self._data.num_shards)]
        for start in range(0, len(shards[0]), self._accumulate):
            for shard in shards:
                yield from shard[start : start + self._accumulate]

    def _sample(self, epoch: int) -> _Batches:
        loader = self._data.loader
        for generator, state in zip(self._generators, self._states.get(epoch, ()), strict=True):
            generator.set_state(state)
        seed_for(self._data.seed, epoch)
        set_epoch(loader.batch_sampler, epoch)
        if loader.generator in self._generators and not (epoch and loader.persistent_workers):
            # A loader first draws the seed of its workers.
            torch.empty((), dtype=torch.int64).random_(generator=loader.generator)
        batches = _Batches(loader.batch_sampler)
        self._states = {0: self._states[0], epoch + 1: self._read_states()}
        return batches

    def _read_states(self) -> list[torch.Tensor]:
        return [generator.get_state() for generator in self._generators]
