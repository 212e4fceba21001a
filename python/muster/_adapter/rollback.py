"""Undoes the side effects of forward passes that are not part of training."""

import operator
from collections import deque
from collections.abc import Iterable, Iterator
from types import FunctionType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from muster._data.generators import OwnedGenerators
from muster._origin import is_installed
from muster._scan.graph import CONTAINERS, MISSING, Named, children, fields, set_field, walk
from muster._tensors import traversal

# Longer containers usually hold data. The first limit applies to saving them, and the second to searching their items.
_MAX_SAVED_ITEMS = 100_000
_MAX_SEARCHED_ITEMS = 256
# The space for copies of tensors other than buffers.
_MAX_COPIED_BYTES = 16 << 20


class Rollback:
    """A snapshot of the attributes of some objects, with their submodules, buffers, containers and generators.

    It covers nested objects of the program's own classes, but not those of libraries, which may hold files or threads.
    """

    def __init__(self, owners: Iterable[object]) -> None:
        owners = list(owners)
        self._containers: list[tuple[Any, list[Any]]] = []
        self._tensors: dict[int, tuple[Tensor, Tensor]] = {}
        self._free_bytes = _MAX_COPIED_BYTES
        self._generators = OwnedGenerators(*owners)
        self._generator_states = self._generators.states()
        self._objects: list[tuple[object, dict[str, object]]] = []
        self._root_ids = set(map(id, owners))
        # Expanding a value saves it.
        deque(walk([("", owner) for owner in owners], self._save), maxlen=0)

    def restore(self) -> None:
        """Undo all changes since the snapshot."""
        for owner, attributes in self._objects:
            current_attributes = dict(fields(owner))
            for key in {**current_attributes, **attributes}:
                if current_attributes.get(key, MISSING) is not attributes.get(key, MISSING):
                    set_field(owner, key, attributes.get(key, MISSING))
        for container, saved in self._containers:
            current = _contents(container)
            if len(current) != len(saved) or not all(map(operator.is_, current, saved)):
                _refill(container, saved)
        for tensor, copy in self._tensors.values():
            if tensor.shape != copy.shape:
                tensor.data = copy.clone()
            elif not torch.equal(tensor, copy):
                tensor.data.copy_(copy)
        self._generators.restore(self._generator_states)

    def _save(self, name: str, value: object) -> Iterator[Named]:
        """Save one value, and yield the values in it."""
        if isinstance(value, Tensor):
            size = value.numel() * value.element_size()
            if not value.requires_grad and not isinstance(value, nn.Parameter) and size <= self._free_bytes:
                self._free_bytes -= size
                self._save_tensor(value)
            return
        if isinstance(value, nn.Module):
            for buffer in traversal.buffers(value, recurse=False):
                self._save_tensor(buffer)
            yield from traversal.named_children(value)
        if isinstance(value, CONTAINERS) and len(value) <= _MAX_SAVED_ITEMS:
            self._containers.append((value, _contents(value)))
            if len(value) <= _MAX_SEARCHED_ITEMS:
                yield from children(name, value)
        is_own = isinstance(value, nn.Module | SimpleNamespace) or not is_installed(type(value).__module__)
        if (is_own or id(value) in self._root_ids) and type(value) is not FunctionType:
            attributes = dict(fields(value))
            self._objects.append((value, attributes))
            yield from attributes.items()

    def _save_tensor(self, tensor: Tensor) -> None:
        if tensor.layout == torch.strided and not tensor.is_meta and id(tensor) not in self._tensors:
            self._tensors[id(tensor)] = tensor, tensor.detach().clone()


def _contents(container: Any) -> list[Any]:
    """Return the items of a container, or the keys of a dict followed by its values."""
    return [*container, *container.values()] if isinstance(container, dict) else list(container)


def _refill(container: Any, contents: list[Any]) -> None:
    container.clear()
    if isinstance(container, dict):
        length = len(contents) // 2
        for key, value in zip(contents[:length], contents[length:], strict=True):
            container[key] = value
    elif isinstance(container, set):
        container.update(contents)
    else:
        container.extend(contents)
