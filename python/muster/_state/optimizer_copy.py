"""A copy of an optimizer, on which trial steps can run.

``copy.deepcopy`` keeps only an optimizer's defaults, groups and state. This copy also fetches each other attribute when
it is first read, which shows the attributes that a step depends on.
"""

import copy
import inspect
import pickle
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from logging import Logger
from numbers import Number
from random import Random
from typing import Any

from torch import Generator, Tensor, nn
from torch.optim import Optimizer

from muster._state.weights import tensor_fingerprints
from muster._tensors.subclasses import flatten, wrapper_of

_MAX_DEPTH = 6

Path = tuple[Any, ...]


def copy_optimizer(optimizer: Optimizer, memo: dict[int, Any], fetched: list[str]) -> Optimizer:
    """Return a copy that appends to ``fetched`` the attributes that it reads. ``memo`` is that of ``deepcopy``."""
    _prepare_memo(optimizer.state, memo)
    trial = copy.deepcopy(optimizer, memo)
    kind = type(optimizer)
    missing = {name: value for name, value in vars(optimizer).items() if name not in vars(trial)}

    def fetch(self: Optimizer, name: str) -> Any:
        if name not in missing:
            return getattr(kind, "__getattr__", object.__getattribute__)(self, name)
        value = missing.pop(name)
        _prepare_memo(value, memo)
        # Handles, such as locks, cannot be copied.
        with suppress(TypeError, RuntimeError):
            value = copy.deepcopy(value, memo)
        fetched.append(name)
        vars(self)[name] = value
        return value

    trial.__class__ = type(kind.__name__, (kind,), {"__getattr__": fetch})
    for name, value in list(missing.items()):
        # A default in the class would hide the attribute. A patched method would call the original optimizer.
        if hasattr(kind, name) and not callable(value):
            fetch(trial, name)
    return trial


def describe_attributes(optimizer: Optimizer, names: list[str]) -> dict[Path, Any]:
    """Summarize the values in these attributes by their paths, except for the optimizer's state and groups."""
    groups = optimizer.param_groups
    parameters = (parameter for group in groups for parameter in group["params"])
    seen = set(map(id, [optimizer, optimizer.state, *groups, *parameters]))
    values = _walk({name: vars(optimizer).get(name) for name in names}, seen)
    return {path: _summarize(value) for path, value in values if path}


def _summarize(value: Any) -> Any:
    if isinstance(value, Tensor):
        return tensor_fingerprints([value])
    if isinstance(value, Generator):
        return value.get_state().tolist()
    if isinstance(value, Number | str):
        return repr(value)
    if isinstance(value, dict | list | set | deque):
        return len(value)
    # Other random number generators and arrays have no attributes to compare.
    if type(value) is Random or type(value).__module__.startswith("numpy"):
        return pickle.dumps(value)
    return None


def _prepare_memo(root: Any, memo: dict[int, Any]) -> None:
    """Choose the copies of the values that ``deepcopy`` cannot or should not copy."""
    for _, value in _walk(root, set(memo), leaves=(nn.Module, Optimizer)):
        if isinstance(value, nn.Module):
            memo[id(value)] = value
        elif isinstance(value, Optimizer):
            copy_optimizer(value, memo, fetched=[])
        elif wrapper := wrapper_of(value):
            memo[id(value)] = wrapper.build("", {name: part.clone() for name, part in flatten({"": value})})


def _walk(value: Any, seen: set[int], leaves: tuple[type, ...] = (), path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield a value and those inside it, with their paths. Objects whose ``id`` is in ``seen`` are skipped."""
    if id(value) in seen and not isinstance(value, int | float | str | None):
        return
    seen.add(id(value))
    yield path, value
    if len(path) == _MAX_DEPTH or isinstance(value, (Tensor, type, Logger, *leaves)) or inspect.ismodule(value):
        return
    members = value if isinstance(value, dict) else getattr(value, "__dict__", {})
    items = enumerate(value) if isinstance(value, list | tuple | deque) else members.items()
    for key, item in list(items):
        yield from _walk(item, seen, leaves, (*path, id(key) if isinstance(key, Tensor) else key))
