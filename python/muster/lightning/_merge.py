"""Merges per-micro-batch values into the value for the whole batch, if the result is unambiguous."""

import math
import numbers
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor


class UnmergeableError(ValueError):
    """The value for the whole batch cannot be derived from the values of its micro-batches."""


class Merger:
    """Merges the values of one batch's micro-batches. ``sizes`` has the number of samples in each."""

    def __init__(self, sizes: Sequence[int], full_size: int | None = None, has_whole_batches: bool = False) -> None:
        """``full_size`` is the loader's ``batch_size``. With ``has_whole_batches``, each micro-batch is a batch."""
        self.sizes = list(sizes)
        self.full_size = full_size
        # Whether the micro-batches are parts of what the script takes for one batch.
        self.is_split = len(self.sizes) > 1 and not has_whole_batches
        self._scalars: dict[tuple[float, ...], float] = {}

    def remember(self, values: Sequence[float], merged: float) -> None:
        """Record how a loss or logged value was reduced, so that the same values are merged the same way elsewhere."""
        self._scalars.setdefault(_key(values), merged)

    def merge(self, values: Sequence[Any]) -> Any:
        """Return the value for the whole batch, given one for each micro-batch."""
        first = values[0]
        if len(values) == len(self.sizes) == 1:
            return first
        if len(values) != len(self.sizes) or any(type(value) is not type(first) for value in values):
            raise UnmergeableError("a value whose type differs between micro-batches")
        if first is None or isinstance(first, str | bool):
            if any(value != first for value in values):
                raise UnmergeableError(f"a {type(first).__name__} that differs between micro-batches")
            return first
        if isinstance(first, Mapping) and all(value.keys() == first.keys() for value in values):
            return {key: self.merge([value[key] for value in values]) for key in first}
        if isinstance(first, list | tuple):
            return self._merge_sequences(values)
        if isinstance(first, numbers.Real) or getattr(first, "shape", None) == ():
            return self._merge_scalars(values)
        if hasattr(first, "shape"):
            return self._concatenate(values)
        raise UnmergeableError(f"a {type(first).__name__}")

    def _merge_sequences(self, values: Sequence[Any]) -> Any:
        lengths = [len(value) for value in values]
        is_per_sample = isinstance(values[0], list) and lengths == self.sizes
        # A list such as `[predictions, labels]` can have the length of a micro-batch by chance.
        has_columns = all(getattr(item, "shape", ())[:1] == (self.sizes[0],) for item in values[0])
        if len(set(lengths)) == 1 and (has_columns or not is_per_sample):
            return type(values[0])(self.merge(column) for column in zip(*values, strict=True))
        if not is_per_sample:
            raise UnmergeableError("a list that does not have one item per sample")
        return [item for value in values for item in value]

    def _merge_scalars(self, values: Sequence[Any]) -> Any:
        first = values[0]
        key = _key(values)
        if key not in self._scalars and key != _key(self.sizes):
            raise UnmergeableError("a number that could be a mean or a total")
        merged = self._scalars.get(key, sum(self.sizes))
        return first.new_tensor(merged) if isinstance(first, Tensor) else type(first)(merged)

    def _concatenate(self, values: Sequence[Any]) -> Any:
        shape = values[0].shape
        if [len(value) for value in values] != self.sizes or any(value.shape[1:] != shape[1:] for value in values):
            raise UnmergeableError(f"a tensor of shape {list(shape)} without one row of a fixed shape per sample")
        joined = torch.cat([torch.as_tensor(value) for value in values])
        return joined if isinstance(values[0], Tensor) else joined.numpy()


def weighted_mean(values: Sequence[float], weights: Sequence[float]) -> float:
    """Return the mean of the values whose weight is not 0. A single value is returned unchanged."""
    if len(values) == 1:
        return values[0]
    total = sum(weights)
    terms = (value * weight for value, weight in zip(values, weights, strict=True) if weight)
    return sum(terms) / total if total else math.nan


def _key(values: Sequence[Any]) -> tuple[float, ...]:
    # `self.log` rounds to float32. All NaNs become the same object, which a dict finds by identity.
    rounded = torch.tensor([float(value) for value in values], dtype=torch.float32).tolist()
    return tuple(math.nan if math.isnan(value) else value for value in rounded)
