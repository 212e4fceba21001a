"""The number of labels by which a micro-batch's loss is divided, and the weight of that micro-batch."""

from typing import Any, NamedTuple

from transformers import Trainer

from muster._data.sources import ShardData, Source
from muster._loop.step import Step
from muster._types import Batch


class CountedBatch(NamedTuple):
    batch: Batch
    # The trainer's `num_items_in_batch`, or None if its loss does not use one.
    count: Any
    # Whether the count is the mean over the batches of a stock process, so that all batches have the same weight.
    is_mean_count: bool = False


class LabelCounter:
    """Makes a step's loss the mean over all its labels."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer

    def count(self, step: Step, batch: Batch) -> CountedBatch:
        """Pass a micro-batch through the trainer's ``get_batch_samples``."""
        (batch,), count = self._trainer.get_batch_samples(iter([batch]), 1, self._trainer.args.device)
        return CountedBatch(batch, count)


class PerProcessLabelCounter(LabelCounter):
    """Gives each stock process the same weight, as ``average_tokens_across_devices=False`` does."""

    def __init__(self, trainer: Trainer, source: Source) -> None:
        super().__init__(trainer)
        self._mean_counts: dict[int, Any] = {}
        self._read = source.read
        source.read = self._read_and_count  # type: ignore[method-assign]

    def count(self, step: Step, batch: Batch) -> CountedBatch:
        counted = super().count(step, batch)
        if counted.count is None:
            return counted
        return CountedBatch(counted.batch, self._mean_counts[step.shard], is_mean_count=True)

    def _read_and_count(self, shard: int) -> ShardData:
        data = self._read(shard)
        batches = [batch for batch, _ in data.micro_batches]
        _, total = self._trainer.get_batch_samples(iter(batches), len(batches), self._trainer.args.device)
        if total is not None:
            # The stock loss of a process without labels is NaN. Here it is zero.
            self._mean_counts[shard] = max(float(total), 1) / len(batches)
        return data
