"""A copy of an optimizer, on which trial steps can run.

``copy.deepcopy`` keeps only an optimizer's defaults, groups and state. This copy also fetches each other attribute when
it is first read, which shows the attributes that a step depends on.
"""

import copy
from collections.abc import Iterable
from contextlib import suppress
from types import FunctionType
from typing import Any

from torch import Generator, nn
from torch.optim import Optimizer

from muster._scan.graph import Named, children, walk
from muster._tensors.subclasses import flatten, wrapper_of

_MAX_DEPTH = 6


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

    trial.__class__ = type(kind.__name__, (kind,), {"__getattr__": fetch, "__module__": kind.__module__})
    for name, value in list(missing.items()):
        # A default in the class would hide the attribute. A patched method would call the original optimizer.
        if hasattr(kind, name) and not callable(value):
            fetch(trial, name)
    return trial


def _prepare_memo(root: object, memo: dict[int, Any]) -> None:
    """Choose the copies of the values that ``deepcopy`` cannot or should not copy."""

    def expand(name: str, value: object) -> Iterable[Named]:
        # `deepcopy` does not look into a function.
        return () if id(value) in memo or type(value) is FunctionType else children(name, value)

    for _, value in walk([("", root)], expand, _MAX_DEPTH):
        if id(value) in memo:
            continue
        if isinstance(value, nn.Module):
            memo[id(value)] = value
        elif isinstance(value, Optimizer):
            copy_optimizer(value, memo, fetched=[])
        elif type(value) is Generator:
            # Older versions of PyTorch cannot copy one, and a trial step would advance the original.
            memo[id(value)] = Generator(value.device).set_state(value.get_state())
        elif wrapper := wrapper_of(value):
            memo[id(value)] = wrapper.build("", {name: part.clone() for name, part in flatten({"": value})})
