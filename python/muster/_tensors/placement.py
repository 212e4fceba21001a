"""Records which tensors of a value are on a device, and moves them back after deserialization.

The record names no device, so a value can be restored on another kind of device.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from muster._tensors.memory import is_on_device


def placement_of(value: object) -> list[bool]:
    """Return whether each tensor in ``value`` is on a device."""
    return [is_on_device(tensor.device) for _, tensor in _tensors(value)]


def place_like(value: object, template: object, device: torch.device) -> Any:
    """Return ``value`` with a tensor on ``device`` wherever ``template`` has one there."""
    paths = {path for path, tensor in _tensors(template) if is_on_device(tensor.device)}
    return place(value, [path in paths for path, _ in _tensors(value)], device)


def device_bytes(value: object) -> int:
    """Return the size of the tensors in ``value`` that are on a device."""
    return sum(tensor.numel() * tensor.element_size() for _, tensor in _tensors(value) if is_on_device(tensor.device))


def place(value: object, placement: list[bool], device: torch.device) -> Any:
    """Return ``value`` with the tensors that ``placement`` marks on ``device``. Containers are changed in place."""
    marks = iter(placement)
    return map_tensors(value, lambda tensor: tensor.to(device) if next(marks) else tensor) if any(placement) else value


def map_tensors(value: Any, function: Callable[[Tensor], Tensor]) -> Any:
    """Return ``value`` with ``function`` applied to each tensor. Containers are changed in place."""
    if isinstance(value, Tensor):
        return function(value)
    if type(value) is tuple:
        return tuple(map_tensors(item, function) for item in value)
    for key, child in _children(value):
        value[key] = map_tensors(child, function)
    return value


def _tensors(value: object, path: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], Tensor]]:
    if isinstance(value, Tensor):
        yield path, value
    for key, child in _children(value):
        yield from _tensors(child, (*path, key))


def _children(value: Any) -> list[tuple[Any, Any]]:
    if isinstance(value, dict):
        return list(value.items())
    return list(enumerate(value)) if type(value) in (list, tuple, deque) else []
