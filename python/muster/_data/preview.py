"""Reads samples outside the training order, for checks that must not affect training."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from muster._data.generators import OwnedGenerators
from muster._data.samples import read_sample, single_threaded
from muster._data.stream import copy_of


@dataclass(frozen=True)
class Preview:
    """A batch that can be collated in parts. ``collate`` takes a range of its rows."""

    num_samples: int
    collate: Callable[[range], Any]

    @staticmethod
    def of(samples: Sequence[Any], collate_fn: Callable[[Any], Any]) -> "Preview":
        """Return a preview of samples that were already read. A collator may change them, so it gets copies."""
        return Preview(len(samples), lambda rows: collate_fn(copy_of([samples[row] for row in rows])))


class SampleReader:
    """Reads a map-style dataset with fixed random numbers. This seeds the global generators."""

    def __init__(self, dataset: Any) -> None:
        self._dataset, self._generators = dataset, OwnedGenerators(dataset)

    def read(self, indices: list[Any]) -> Any:
        """Return the value that a ``DataLoader`` passes to its ``collate_fn``, which is usually a list of samples."""

        def read() -> Any:
            self._generators.seed(0)
            if getattr(self._dataset, "__getitems__", None) and not isinstance(indices[0], list):
                return self._dataset.__getitems__(indices)
            return [read_sample(self._dataset, index) for index in indices]

        with single_threaded():
            return self._generators.read(0, read)


@dataclass(frozen=True)
class SingleCall:
    """Presents the result of a function as the only batch of a ``Prefetcher``."""

    function: Callable[[], Any]

    def read(self, step: int, shard: int, num_shards: int) -> Any:
        return self.function()

    def indices(self, step: int, shard: int, num_shards: int) -> list[Any]:
        return []


def spread(items: Sequence[Any], count: int) -> list[Any]:
    """Return at most ``count`` evenly spaced items, starting with the first."""
    count = min(count, len(items))
    return [items[len(items) * number // count] for number in range(count)]
