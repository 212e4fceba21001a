"""``AverageCheck``: recognizes a moving average of the weights by how it changes in a step."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from muster._scan.schedule import is_due
from muster._tensors import traversal
from muster._tensors.dtensor import local

_NUM_ELEMENTS = 256
# With fewer elements, a correlation could be chance.
_MIN_CHANGED_ELEMENTS = 16
_MIN_CORRELATION = 0.95
# A tensor that moves a larger part of the way to the weights is a copy of them.
_MAX_RATE = 0.95


class _Sample(NamedTuple):
    """The first elements of a tensor, and those of the weights that it may follow."""

    values: Tensor
    weights: list[Tensor]


class AverageCheck:
    """An average moves each element by the same fraction of its distance from the weight. Nothing else does."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._by_shape: dict[tuple[int, ...], list[Tensor]] = defaultdict(list)
        for parameter in parameters:
            self._by_shape[tuple(parameter.shape)].append(parameter)
        # The samples from the end of the last step, and the numbers of changes, by variable.
        self._samples: dict[str, list[_Sample]] = {}
        self._num_changes: Counter[str] = Counter()

    def end_step(self, variables: Iterable[tuple[str, Any, bool]]) -> list[str]:
        """Return the averages among some variables, each given with its value and whether it may have changed."""
        before = self._samples
        self._samples = {}
        averages = []
        for name, value, has_changed in variables:
            if has_changed:
                self._num_changes[name] += 1
                if name in before and any(map(_has_followed, before[name], self._sample(value))):
                    averages.append(name)
            if is_due(self._num_changes[name] + 1):
                self._samples[name] = self._sample(value)
        return averages

    def _sample(self, value: Any) -> list[_Sample]:
        tensors = [each for each in tensors_in(value) if np.prod(each.shape) >= _MIN_CHANGED_ELEMENTS]
        samples = []
        for tensor in tensors[:1] + tensors[1:][-1:]:
            # A vector may hold all weights.
            matches = self._by_shape.get(tuple(tensor.shape)) or list(self._parameters[:1])
            samples.append(_Sample(_head(tensor), list(map(_head, matches[:2] + matches[2:][-2:]))))
        return samples


def tensors_in(value: Any) -> list[Any]:
    """Return the dense tensors and the arrays of real numbers in a module or a container, or the value itself."""
    items: Iterable[Any] = [value]
    if issubclass(type(value), nn.Module):
        items = traversal.parameters(value)
    elif issubclass(type(value), (dict, list, tuple)):
        items = dict.values(value) if isinstance(value, dict) else value
        # A long list of other values would be slow to search.
        items = items if _is_real(next(iter(items), None)) else ()
    return list(filter(_is_real, items))


def _is_real(value: Any) -> bool:
    if not issubclass(type(value), Tensor):
        return type(value) is np.ndarray and value.dtype.kind == "f"
    if nn.parameter.is_lazy(value) or value.layout is not torch.strided or value.is_nested or value.is_meta:
        return False
    return bool(value.is_floating_point())


def _head(values: Any) -> Tensor:
    if isinstance(values, np.ndarray):
        return torch.from_numpy(values.flat[:_NUM_ELEMENTS].astype(np.float64))
    tensor = local(values).detach()
    # FSDP frees the memory of its tensors.
    if type(tensor) is not Tensor or not tensor.untyped_storage().nbytes():
        return torch.zeros(0, device="cpu")
    while tensor.dim() > 1 and len(tensor) and tensor[0].numel() >= _NUM_ELEMENTS:
        tensor = tensor[0]
    return torch.atleast_1d(tensor)[:_NUM_ELEMENTS].flatten()[:_NUM_ELEMENTS].clone()


def _has_followed(before: _Sample, after: _Sample) -> bool:
    """Return whether a tensor has moved towards the weights, as they were before or after the step."""
    if before.values.shape != after.values.shape:
        return False
    old = before.values.cpu().double()
    new = after.values.cpu().double()
    follows = False
    for weights in (*before.weights, *after.weights):
        length = min(len(weights), len(old))
        change = (new - old)[:length]
        if change.count_nonzero() < _MIN_CHANGED_ELEMENTS:
            continue
        # A copy may have another dtype.
        distance = weights.cpu().to(after.values.dtype).double()[:length] - old[:length]
        if torch.stack([change, distance]).corrcoef()[0, 1] >= _MIN_CORRELATION:
            if change.norm() > _MAX_RATE * distance.norm():
                return False
            follows = True
    return follows
