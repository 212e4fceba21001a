"""Describes the value of a variable, and relates its tensors to the weights of a run."""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np
from torch import Tensor, nn

from muster._scan.graph import Kind, Named, children, kind_of, walk
from muster._tensors import traversal
from muster._tensors.dtensor import local

# The limits for a value that is saved. Every step copies it.
MAX_ITEMS = 256
MAX_BYTES = 64 << 10

_MAX_VISITED = 4096
_MAX_DEPTH = 4


class Contents(NamedTuple):
    # The size of the tensors, arrays and strings.
    num_bytes: int
    # Whether a loaded copy could replace the value. It has few items, and no tensor that is trained or sharded.
    is_plain: bool
    # Whether there is a separate tensor for each trained parameter of one of the models.
    is_copy: bool


class Weights:
    """The tensors of a run's models."""

    def __init__(self, models: Sequence[nn.Module]) -> None:
        self._models = models
        self._addresses: set[int] | None = None
        # The result of `state_dict()` keeps the version counters of the weights even after these have moved.
        self._views: WeakValueDictionary[int, Tensor] = WeakValueDictionary()
        trained = [[each for each in traversal.parameters(model) if each.requires_grad] for model in models]
        self._shapes = [Counter(tuple(each.shape) for each in parameters) for parameters in trained if parameters]

    def on_move(self) -> None:
        """Record that the weights may be in other memory now."""
        self._addresses = None

    def includes(self, tensor: Tensor) -> bool:
        """Return whether a tensor is one of the models', or a view of one."""
        if self._addresses is None:
            tensors = [
                each for model in self._models for each in (*traversal.parameters(model), *traversal.buffers(model))
            ]
            self._addresses = set(map(_address, tensors)) - {0}
        if _address(tensor) in self._addresses:
            self._views[id(tensor)] = tensor
        return id(tensor) in self._views

    def separate_tensors(self, module: nn.Module) -> dict[str, Tensor]:
        """Return the parameters and buffers of another module, except those that it shares with the models."""
        named = (*traversal.named_parameters(module), *traversal.named_buffers(module))
        return {name: each for name, each in named if not (nn.parameter.is_lazy(each) or self.includes(each))}

    def describe(self, value: object) -> Contents:
        """Return a description of the tensors and arrays in nested containers and modules."""
        parts = [part for _, part in islice(walk([("", value)], _expand, _MAX_DEPTH), _MAX_VISITED)]
        tensors = [part for part in parts if issubclass(type(part), Tensor)]
        dense = [tensor for tensor in tensors if not (nn.parameter.is_lazy(tensor) or tensor.is_nested)]
        arrays = [part for part in parts if issubclass(type(part), np.ndarray)]
        separate = [tensor for tensor in dense if not self.includes(tensor)]
        shapes = Counter(tuple(array.shape) for array in (*separate, *arrays))
        num_bytes = sum(tensor.numel() * tensor.element_size() for tensor in dense)
        num_bytes += sum(array.nbytes for array in arrays)
        num_bytes += sum(len(part) for part in parts if type(part) in (str, bytes))
        has_objects = any(kind_of(part) not in (Kind.CONSTANT, Kind.ARRAY, Kind.CONTAINER) for part in parts)
        has_links = len(separate) < len(tensors) or not all(map(_is_plain_tensor, tensors))
        is_plain = len(parts) <= MAX_ITEMS and not has_objects and not has_links
        return Contents(num_bytes, is_plain, is_copy=any(trained <= shapes for trained in self._shapes))


def is_number(value: Any) -> bool:
    """Return whether a value is one number of Python, NumPy or PyTorch. A boolean is none."""
    if type(value) is Tensor:
        return value.numel() == 1 and _is_plain_tensor(value) and not value.is_meta
    return type(value) in (int, float) or issubclass(type(value), (np.integer, np.floating))


def _is_plain_tensor(tensor: Tensor) -> bool:
    return type(tensor) is Tensor and not (tensor.requires_grad and tensor.is_leaf)


def _expand(name: str, value: Any) -> Iterable[Named]:
    if issubclass(type(value), nn.Module):
        return traversal.named_parameters(value)
    return islice(children(name, value), _MAX_VISITED) if kind_of(value) is Kind.CONTAINER else ()


def _address(tensor: Tensor) -> int:
    try:
        return local(tensor).data_ptr()
    except (RuntimeError, ValueError):
        # Sparse, lazy and quantized tensors have no memory of their own.
        return 0
