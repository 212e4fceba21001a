"""Finds the objects whose attributes are tracked: a trainer's model, callbacks and data, and the objects in them."""

import argparse
import inspect
import sys
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, is_dataclass
from enum import Enum
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from muster._host.libraries import is_installed

SCALARS = (type(None), bool, int, float, str, bytes)
CONTAINERS = (list, tuple, dict, deque, set)

# The attribute in which a class lists the attributes that each process keeps for itself.
LOCAL_DECLARATION = "muster_local"

# Longer or deeper containers hold samples, not transforms.
_MAX_ITEMS = 64
_MAX_DEPTH = 2
_MAX_NESTED_OWNERS = 1024

_MODULE_INTERNALS = frozenset(vars(nn.Module()))

# The name of an owner, and that of one of its attributes.
Attribute = tuple[str, str]


@dataclass(frozen=True)
class Roots:
    """The objects of a trainer from which the search starts."""

    model: nn.Module
    callbacks: Mapping[str, Any]
    # Datasets and collators.
    data: Iterable[Any]
    # The classes whose state the adapter saves itself, and the attributes of roots that the framework manages.
    ignored_types: tuple[type, ...] = ()
    ignored_keys: Collection[str] = ()
    # Whether worker processes read the training data, from the copies that they get at the start of an epoch.
    has_workers: bool = False


@dataclass(frozen=True, eq=False)
class Owner:
    """An object with tracked attributes. Its name is the same in every process."""

    name: str
    value: Any = field(repr=False)
    # The name of the root through which it was found.
    root: str
    is_data: bool
    ignored_keys: Collection[str]

    def attributes(self) -> dict[str, Any]:
        """Return the current values of the tracked attributes."""
        return {key: value for key, value in vars(self.value).items() if key not in self.ignored_keys}


def find_owners(roots: Roots) -> dict[str, Owner]:
    """Return the roots, the model's submodules, and the objects that they hold, by name."""
    owners: dict[str, Owner] = {}
    seen: set[int] = set()
    root_keys = {*_MODULE_INTERNALS, *roots.ignored_keys}

    def add(name: str, value: Any, root: str | None, is_data: bool) -> None:
        if id(value) not in seen and type(getattr(value, "__dict__", None)) is dict:
            seen.add(id(value))
            name = f"{name} #{len(owners)}" if name in owners else name
            keys = _MODULE_INTERNALS if isinstance(value, nn.Module) else ()
            owners[name] = Owner(name, value, root or name, is_data, keys if root or is_data else root_keys)
            pending.append(owners[name])

    def is_tracked(value: Any) -> bool:
        return id(value) not in seen and not isinstance(value, roots.ignored_types) and _holds_settings(value)

    pending: deque[Owner] = deque()
    model_name = type(roots.model).__name__
    named = {id(part) for part in (roots.model, *roots.callbacks.values())}
    # Data comes first, so that its names do not depend on the callbacks, which may differ between ranks.
    for _, part in (member for source in roots.data for member in members("", source, depth=_MAX_DEPTH)):
        if id(part) not in named and not isinstance(part, roots.ignored_types) and not _is_code(part):
            add(type(part).__name__, part, root=None, is_data=True)
    for name, part in [(model_name, roots.model), *roots.callbacks.items()]:
        add(name, part, root=None, is_data=False)
    for name, part in roots.model.named_modules(prefix=model_name):
        if is_tracked(part):
            add(name, part, model_name, is_data=False)
    limit = len(owners) + _MAX_NESTED_OWNERS
    while pending and len(owners) < limit:
        owner = pending.popleft()
        children = {**owner.attributes(), **vars(owner.value).get("_modules", {})}
        for key in sorted(children.keys() - local_keys(owner.value), key=str):
            for name, part in members(f"{owner.name}.{key}", children[key]):
                if is_tracked(part):
                    add(name, part, owner.root, owner.is_data or isinstance(part, Dataset))
    return owners


def members(name: str, value: Any, depth: int = 0) -> Iterator[tuple[str, Any]]:
    """Yield a value, and the objects that it holds if it is a small container, a bound method or a ``partial``."""
    if type(value) in SCALARS:
        return
    yield name, value
    if inspect.ismethod(value):
        yield f"{name}.__self__", value.__self__
    elif isinstance(value, partial):
        for key, item in [*enumerate((value.func, *value.args)), *value.keywords.items()]:
            yield from members(f"{name}[{key!r}]", item, _MAX_DEPTH)
    elif isinstance(value, list | tuple | dict) and depth < _MAX_DEPTH and len(value) <= _MAX_ITEMS:
        items = value.items() if isinstance(value, dict) else enumerate(value)
        for key, item in items:
            if type(key) in SCALARS:
                yield from members(f"{name}[{key!r}]", item, depth + 1)


def local_keys(value: Any) -> set[str]:
    """Return the attributes that an object or one of its classes declares local."""
    keys: set[str] = set()
    for holder in (value, *type(value).__mro__):
        declared = getattr(holder, "__dict__", {}).get(LOCAL_DECLARATION, ())
        keys.update([declared] if isinstance(declared, str) else declared)
    return keys


def _is_code(value: Any) -> bool:
    return inspect.isroutine(value) or inspect.ismodule(value) or isinstance(value, type | partial | Enum)


def _holds_settings(value: Any) -> bool:
    """Return whether restoring an object's attributes is safe. It is not for a library's files and connections."""
    if _is_code(value) or isinstance(value, (*CONTAINERS, Tensor, Optimizer, DataLoader, Sampler)):
        return False
    # A quantized layer moves its weights between attributes in its first forward pass, which must not be undone.
    if not hasattr(value, "__dict__") or str(type(value).__module__).startswith("bitsandbytes."):
        return False
    if isinstance(value, Dataset | SimpleNamespace | argparse.Namespace) or callable(value) or is_dataclass(value):
        return True
    if all(
        base.__module__ in ("builtins", "abc", "typing") or not is_installed(base.__module__)
        for base in type(value).__mro__
    ):
        return True
    is_standard = type(value).__module__.partition(".")[0] in sys.stdlib_module_names
    plain = (*SCALARS, *CONTAINERS, Tensor, torch.dtype, torch.device)
    return not is_standard and all(isinstance(item, plain) for item in vars(value).values())
