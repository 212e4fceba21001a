"""Undoes the side effects of forward passes that are not part of training."""

import operator
from collections import deque
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from muster._data.generators import OwnedGenerators
from muster._host.libraries import is_installed

# Longer containers usually hold data. The first limit applies to saving them, and the second to searching their items.
_MAX_SAVED_ITEMS = 100_000
_MAX_SEARCHED_ITEMS = 256
# The space for copies of tensors other than buffers.
_MAX_COPIED_BYTES = 16 << 20


class Rollback:
    """A snapshot of the attributes of some objects, with their submodules, buffers, containers and generators.

    It covers nested objects of the program's own classes, but not those of libraries, which may hold files or threads.
    """

    def __init__(self, owners: Iterable[Any]) -> None:
        owners = list(owners)
        self._containers: list[tuple[Any, list[Any]]] = []
        self._tensors: dict[int, tuple[Tensor, Tensor]] = {}
        self._free_bytes = _MAX_COPIED_BYTES
        self._generators = OwnedGenerators(*owners)
        self._generator_states = self._generators.states()
        pending = deque([*owners, *(getattr(owner, "__dict__", None) for owner in owners)])
        seen: dict[int, Any] = {}
        while pending:
            value = pending.popleft()
            if id(value) not in seen:
                seen[id(value)] = value
                pending += self._save(value)

    def restore(self) -> None:
        """Undo all changes since the snapshot."""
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

    def _save(self, value: Any) -> list[Any]:
        """Save one value, and return the values in it."""
        if isinstance(value, Tensor):
            size = value.numel() * value.element_size()
            if not value.requires_grad and not isinstance(value, nn.Parameter) and size <= self._free_bytes:
                self._free_bytes -= size
                self._save_tensor(value)
            return []
        if isinstance(value, nn.Module):
            for buffer in value.buffers(recurse=False):
                self._save_tensor(buffer)
            return [vars(value), *value.children()]
        if isinstance(value, dict | list | set | deque | tuple):
            if len(value) > _MAX_SAVED_ITEMS:
                return []
            self._containers.append((value, contents := _contents(value)))
            return contents if len(value) <= _MAX_SEARCHED_ITEMS else []
        is_own = isinstance(value, SimpleNamespace) or not is_installed(type(value).__module__)
        return [getattr(value, "__dict__", None)] if is_own else []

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
