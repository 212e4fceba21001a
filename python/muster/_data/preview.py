"""Reads samples outside the training order, for checks that must not affect training."""

import zlib
from collections import UserDict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import chain
from socket import socket
from typing import Any

import numpy
import torch
from torch.utils.data import Subset

from muster._data.contents import copy_of
from muster._data.generators import OwnedGenerators
from muster._data.prefetch import Prefetcher
from muster._data.samples import read_sample, single_threaded
from muster._types import Batch, Sample

# A larger dict holds rows, not columns.
_MAX_COLUMNS = 32


@dataclass(frozen=True)
class Preview:
    """A batch that can be collated in parts. ``collate`` takes a range of its rows."""

    num_samples: int
    collate: Callable[[range], Batch]

    @staticmethod
    def of(samples: Sequence[Sample], collate_fn: Callable[[Any], Any]) -> "Preview":
        """Return a preview of samples that were already read. A collator may change them, so it gets copies."""
        return Preview(len(samples), lambda rows: collate_fn(copy_of([samples[row] for row in rows])))


class SampleReader:
    """Reads a map-style dataset with fixed random numbers. This seeds the global generators."""

    def __init__(self, dataset: Any) -> None:
        self._dataset = dataset
        self._generators = OwnedGenerators(dataset)

    def read(self, indices: list[Any]) -> Any:
        """Return the value that a ``DataLoader`` passes to its ``collate_fn``, which is usually a list of samples."""

        def read() -> Any:
            self._generators.seed(zlib.crc32(repr(indices[0]).encode()))
            with ExitStack() as stack:
                for index in indices:
                    _protect_row(self._dataset, index, stack)
                if getattr(self._dataset, "__getitems__", None) and not isinstance(indices[0], list):
                    return copy_of(self._dataset.__getitems__(indices))
                return copy_of([read_sample(self._dataset, index) for index in indices])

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


def call_in_process(
    function: Callable[[], Any], sockets: Sequence[socket] = (), initialize: Callable[[int, int], None] | None = None
) -> Any:
    """Call a function in a forked process, which closes ``sockets``. Its exceptions become a ``RuntimeError``."""
    call = SingleCall(function)
    worker = Prefetcher(call, num_readers=1, num_shards=1, total_steps=1, sockets=sockets, initialize=initialize)
    with closing(worker):
        return worker.read(step=0, shard=0)


def spread(items: Sequence[Any], count: int) -> list[Any]:
    """Return at most ``count`` evenly spaced items, starting with the first."""
    count = min(count, len(items))
    return [items[len(items) * number // count] for number in range(count)]


def _protect_row(dataset: Any, index: Any, stack: ExitStack) -> None:
    """Have ``stack`` restore a row of the dataset's lists and arrays, which ``__getitem__`` may change in place."""
    if not isinstance(index, int):
        return
    while isinstance(dataset, Subset):
        index = int(dataset.indices[index])
        dataset = dataset.dataset
    values = list(getattr(dataset, "__dict__", {}).values())
    tables = [value for value in values if isinstance(value, dict | UserDict) and len(value) <= _MAX_COLUMNS]
    for column in chain(values, *(table.values() for table in tables)):
        if type(column) is list and index < len(column):
            if type(row := column[index]) in (dict, list, numpy.ndarray, torch.Tensor):
                column[index] = copy_of(row)
                stack.callback(column.__setitem__, index, row)
        elif _is_dense_array(column) and index < len(column):
            stack.callback(_restore_row, column, index, copy_of(column[index]))


def _is_dense_array(value: Any) -> bool:
    if type(value) is torch.Tensor:
        return value.dim() > 0 and value.layout == torch.strided and not value.requires_grad
    return type(value) is numpy.ndarray and value.ndim > 0 and value.flags.writeable and value.dtype.kind in "fiub"


def _restore_row(column: Any, index: int, saved: Any) -> None:
    if (column[index] != saved).any():
        column[index] = saved
