"""Chooses the objects whose attributes a trainer saves: its model, callbacks and data, and the objects in them."""

import argparse
import dis
import inspect
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, is_dataclass
from enum import Enum
from functools import partial
from itertools import islice
from types import CodeType, FunctionType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset, Sampler

from muster._internals import pytorch
from muster._origin import PYTHON, is_installed, of_module
from muster._scan.exclusions import MODULE_INTERNALS, Scope, local_keys
from muster._scan.graph import CONTAINERS, SCALARS, Kind, kind_of
from muster._scan.owners import Owner, data_owners, members
from muster._scan.scanner import Scanner
from muster._tensors import traversal

_MAX_NESTED_OWNERS = 1024


@dataclass(frozen=True)
class Roots:
    """The objects of a trainer from which the search starts."""

    model: nn.Module
    callbacks: Mapping[str, object]
    # Datasets and collators.
    data: Sequence[object]
    samplers: Sequence[object] = ()
    # The optimizers and the further modules that the run saves.
    parts: Sequence[object] = ()
    # The classes whose state the adapter saves itself, and the attributes of roots that the framework manages.
    ignored_types: tuple[type, ...] = ()
    ignored_keys: Collection[str] = ()
    # Whether worker processes read the training data, from the copies that they get at the start of an epoch.
    has_workers: bool = False
    # Objects in which the framework fills in the same defaults in every process, during its first batch.
    lazy_settings: Sequence[object] = ()
    # The trainer, if the attributes that the user's subclass adds are to be tracked.
    trainer: object = None


def create_scanner(roots: Roots) -> tuple[Scanner, dict[str, Owner]]:
    """Return a scanner of all that the roots can reach, and those of its owners whose attributes can be restored."""
    restorable = _primary_owners(roots)
    if keys := _added_attributes(type(roots.trainer)):
        name = type(roots.trainer).__name__
        restorable.setdefault(name, Owner(name, roots.trainer, root=name, ignored_keys=_AllExcept(keys)))
    scope = Scope.of_parts([roots.model, *roots.parts], roots.ignored_types)
    data = data_owners([*roots.data, *roots.samplers], scope, model_name=type(roots.model).__name__)
    scanner = Scanner([*restorable.values(), *data], scope, reads_tensors=True)
    further = (owner for name, owner in scanner.owners.items() if name not in restorable)
    for owner in list(islice(further, _MAX_NESTED_OWNERS)):
        if _is_restorable(owner):
            restorable[owner.name] = owner
    return scanner, restorable


def _is_restorable(owner: Owner) -> bool:
    """Return whether setting an object's attributes restores all of its state."""
    cls = type(owner.value)
    if kind_of(owner.value) is not Kind.OBJECT or issubclass(cls, Optimizer | DataLoader | Sampler):
        return False
    # An iterator's position also depends on what it reads from, such as worker processes.
    if hasattr(cls, "__next__"):
        return False
    constructors = [vars(base).get("__new__") for base in cls.__mro__ if base not in (object, SimpleNamespace)]
    is_pure_python = not any(map(inspect.isbuiltin, constructors))
    return is_pure_python and (hasattr(cls, "__slots__") or bool(cls.__dictoffset__))


@dataclass(frozen=True)
class _AllExcept:
    keys: Collection[str]

    def __contains__(self, key: object) -> bool:
        return key not in self.keys


def _added_attributes(cls: type) -> set[str]:
    """Return the names that the user's subclasses use, except the attributes that the library's classes manage."""
    names = {
        name
        for base in cls.__mro__
        if not is_installed(base.__module__)
        for code in _methods(base)
        for name in code.co_names
    }
    for base in cls.__mro__:
        if not is_installed(base.__module__):
            continue
        names -= vars(base).keys()
        for code in _methods(base):
            if names.intersection(code.co_names):
                names -= {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_ATTR"}
    return names


def _methods(cls: type) -> list[CodeType]:
    functions = [inspect.unwrap(member) for member in vars(cls).values() if isinstance(member, FunctionType)]
    return [function.__code__ for function in functions if isinstance(function, FunctionType)]


def _primary_owners(roots: Roots) -> dict[str, Owner]:
    """Return the roots, the model's submodules, and the objects with settings in them.

    The scanner would find these too, but checkpoints since version 0.4.0 have the names that this order gives them.
    """
    owners: dict[str, Owner] = {}
    seen: set[int] = set()
    root_keys = {*MODULE_INTERNALS, *roots.ignored_keys}

    def add(name: str, value: Any, root: str | None, is_data: bool) -> None:
        if id(value) not in seen and type(getattr(value, "__dict__", None)) is dict:
            seen.add(id(value))
            name = f"{name} #{len(owners)}" if name in owners else name
            keys = MODULE_INTERNALS if isinstance(value, nn.Module) else ()
            owners[name] = Owner(name, value, root or name, is_data, keys if root or is_data else root_keys)
            pending.append(owners[name])

    def is_tracked(value: Any) -> bool:
        return id(value) not in seen and not isinstance(value, roots.ignored_types) and _holds_settings(value)

    pending: deque[Owner] = deque()
    model_name = type(roots.model).__name__
    named = {id(part) for part in (roots.model, *roots.callbacks.values())}
    # Data comes first, so that its names do not depend on the callbacks, which may differ between ranks.
    for _, part in (member for source in roots.data for member in members("", source, max_depth=0)):
        if id(part) not in named and not isinstance(part, roots.ignored_types) and not _is_code(part):
            add(type(part).__name__, part, root=None, is_data=True)
    for name, part in [(model_name, roots.model), *roots.callbacks.items()]:
        add(name, part, root=None, is_data=False)
    for name, part in traversal.named_modules(roots.model, prefix=model_name):
        if is_tracked(part):
            add(name, part, model_name, is_data=False)
    limit = len(owners) + _MAX_NESTED_OWNERS
    while pending and len(owners) < limit:
        owner = pending.popleft()
        children = owner.attributes()
        if isinstance(owner.value, nn.Module):
            children.update(pytorch.own_submodules(owner.value).items())
        for key in sorted(children.keys() - local_keys(owner.value), key=str):
            for name, part in members(f"{owner.name}.{key}", children[key]):
                if is_tracked(part):
                    add(name, part, owner.root, owner.is_data or isinstance(part, Dataset))
    return owners


def _is_code(value: Any) -> bool:
    return inspect.isroutine(value) or inspect.ismodule(value) or isinstance(value, type | partial | Enum)


def _holds_settings(value: Any) -> bool:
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
    is_standard = of_module(type(value).__module__) == PYTHON
    plain = (*SCALARS, *CONTAINERS, Tensor, torch.dtype, torch.device)
    return not is_standard and all(isinstance(item, plain) for item in vars(value).values())
