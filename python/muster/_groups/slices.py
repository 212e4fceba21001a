"""Divides the batches of a data source into slices: one for each shard and coordinate of the data mesh."""

import math

from muster._data.sources import MicroBatch, ShardData, Source
from muster._host.seeds import follows_script_seed


class Slices:
    """The slices of a source's selected batch."""

    def __init__(self, source: Source, num_shards: int, num_slices: int, *, is_trainer: bool) -> None:
        width = num_slices // num_shards
        # A trainer assigns whole batches itself. Only jobs of Muster 0.4.0 have a fixed seed, and keep their split.
        may_pack = width > 1 and not is_trainer and follows_script_seed()
        num_used = num_shards
        if may_pack and source.may_use_fewer_shards and source.batch_size:
            # A shard with any sample costs every member a backward pass and a gradient.
            num_used = min(num_shards, math.ceil(source.batch_size / width))
        source.num_shards = num_used * width
        self._source = source
        # The source's number for each slice. The used shards are evenly spaced, so that every group gets some.
        self._numbers = [num_used * width] * num_slices
        for index in range(num_used):
            first = index * num_shards // num_used * width
            self._numbers[first : first + width] = range(index * width, (index + 1) * width)

    def read(self, number: int) -> ShardData:
        """Read a slice, which may be empty."""
        return self._source.read(self._numbers[number])

    def example(self, number: int) -> MicroBatch:
        """Return any micro-batch of a slice that has samples."""
        return self._source.example(self._numbers[number])

    def rows(self, number: int) -> list[int]:
        """Return the dataset indices of a slice, if samples have indices."""
        return self._source.rows(self._numbers[number])
