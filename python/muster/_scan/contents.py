"""Describes the tensors inside a variable's value, and relates them to the weights of a run."""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import numpy as np
from torch import Tensor, nn

from muster._scan.graph import Kind, Named, children, kind_of, walk
from muster._tensors.dtensor import local

_MAX_VISITED = 4096
_MAX_DEPTH = 4


class Contents(NamedTuple):
    # The size of the tensors and arrays, and an estimate for the rest.
    num_bytes: int
    # The distinct dimensions of the tensors and arrays. Without any, this is empty.
    sizes: tuple[int, ...]
    # Whether a tensor is one of the run's, is sharded or has a gradient, so that a saved copy would not replace it.
    is_linked: bool
    # Whether there is a separate tensor for each trained parameter of one of the models.
    is_copy: bool


class Weights:
    """The tensors of a run's models."""

    def __init__(self, models: Sequence[nn.Module]) -> None:
        self._models = models
        self._addresses: set[int] | None = None
        # The result of `state_dict()` keeps the version counters of the weights even after these have moved.
        self._views: WeakValueDictionary[int, Tensor] = WeakValueDictionary()

    def on_move(self) -> None:
        """Record that the weights may be in other memory now."""
        self._addresses = None

    def includes(self, tensor: Tensor) -> bool:
        """Return whether a tensor is one of the models', or a view of one."""
        if self._addresses is None:
            tensors = [each for model in self._models for each in (*model.parameters(), *model.buffers())]
            self._addresses = set(map(_address, tensors)) - {0}
        if _address(tensor) in self._addresses:
            self._views[id(tensor)] = tensor
        return id(tensor) in self._views

    def describe(self, value: object) -> Contents:
        """Return a description of the tensors and arrays in nested containers and modules."""
        parts = [part for _, part in islice(walk([("", value)], _expand, _MAX_DEPTH), _MAX_VISITED)]
        arrays = [part for part in parts if kind_of(part) is Kind.ARRAY and not nn.parameter.is_lazy(part)]
        tensors = [array for array in arrays if isinstance(array, Tensor) and not array.is_nested]
        separate = [tensor for tensor in tensors if not self.includes(tensor)]
        shapes = [tuple(tensor.shape) for tensor in separate]
        shapes += [array.shape for array in arrays if isinstance(array, np.ndarray)]
        is_plain = all(type(tensor) is Tensor and not (tensor.is_leaf and tensor.requires_grad) for tensor in tensors)
        return Contents(
            num_bytes=sum(map(_num_bytes, parts)),
            sizes=tuple(sorted({size for shape in shapes for size in shape} | ({1} if arrays else set()))),
            is_linked=len(separate) < len(tensors) or not is_plain,
            is_copy=bool(shapes) and any(_covers(shapes, model) for model in self._models),
        )


def _expand(name: str, value: Any) -> Iterable[Named]:
    if issubclass(type(value), nn.Module):
        return value.named_parameters()
    return islice(children(name, value), _MAX_VISITED) if kind_of(value) is Kind.CONTAINER else ()


def _covers(shapes: list[tuple[int, ...]], model: nn.Module) -> bool:
    trained = [tuple(parameter.shape) for parameter in model.parameters() if parameter.requires_grad]
    return bool(trained) and not Counter(trained) - Counter(shapes)


def _address(tensor: Tensor) -> int:
    try:
        return local(tensor).data_ptr()
    except (RuntimeError, ValueError):
        # Sparse, lazy and quantized tensors have no memory of their own.
        return 0


def _num_bytes(value: Any) -> int:
    if kind_of(value) is Kind.ARRAY and not nn.parameter.is_lazy(value):
        return int(value.numel() * value.element_size() if isinstance(value, Tensor) else value.nbytes)
    # A value with as many parts as are visited counts as too large to save.
    return len(value) if type(value) in (str, bytes) else 16
