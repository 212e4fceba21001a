"""Finds the objects whose attributes are watched. Any other value counts as a part of the attribute that holds it."""

from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from types import FunctionType, MethodType
from typing import Any

import numpy as np
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import Dataset

from muster._internals import pytorch
from muster._scan.exclusions import MODULE_INTERNALS, Scope, local_keys
from muster._scan.graph import SCALARS, Kind, Named, fields, items, kind_of
from muster._tensors import traversal

# The objects in longer or deeper containers are usually samples, of which there are too many to be owners.
_MAX_ITEMS = 64
_MAX_DEPTH = 2
# The number of owners, besides the given ones and submodules, in which further owners are looked for.
_MAX_SEARCHED_OWNERS = 4096

# The name of an owner, and that of one of its attributes.
Attribute = tuple[str, str]

# The key that stands for what an owner holds outside its attributes, such as the position of an iterator.
CONTENTS = ""


@dataclass(frozen=True, eq=False)
class Owner:
    """An object with watched attributes. Its name is the same in every process."""

    name: str
    value: Any = field(repr=False)
    # The name of the root through which it was found.
    root: str
    is_data: bool = False
    ignored_keys: Container[str] = ()
    # The attribute through which it was found.
    parent: Attribute | None = None

    def attributes(self) -> dict[str, Any]:
        """Return the current values of the watched attributes."""
        if kind_of(self.value) is Kind.OPAQUE:
            return {}
        return {key: value for key, value in fields(self.value).items() if key not in self.ignored_keys}


def root_owner(value: object, scope: Scope) -> Owner:
    """Return the owner for an object from which a search starts."""
    name = value.__name__ if type(value) is FunctionType else type(value).__name__
    return Owner(name, value, root=name, ignored_keys=_managed_keys(value, scope))


def data_owners(data: Iterable[object], scope: Scope, model_name: str | None) -> list[Owner]:
    """Return the owners for datasets, collators and samplers."""
    owners = []
    for part in data:
        value = part.__self__ if type(part) is MethodType else part
        if kind_of(value) in (Kind.CONTAINER, Kind.ARRAY):
            # A list or a tensor has no class in which to declare it local, so the model can do that.
            parent = (model_name, "dataset") if model_name else None
            owners.append(Owner("the dataset", value, root="the dataset", is_data=True, parent=parent))
        elif _can_own(value, scope):
            owners.append(replace(root_owner(value, scope), is_data=True))
    return owners


def find_reachable(known: Iterable[Owner], scope: Scope) -> dict[str, Owner]:
    """Return the known owners, followed by those that can be reached from them, nearest first."""
    owners: dict[str, Owner] = {}
    seen: set[int] = set()
    queue: list[Owner] = []

    def add(owner: Owner) -> None:
        if id(owner.value) in seen:
            return
        if owner.name in owners:
            name = f"{owner.name} #{len(owners)}"
            owner = replace(owner, name=name, root=name if owner.root == owner.name else owner.root)
        seen.add(id(owner.value))
        owners[owner.name] = owner
        queue.append(owner)

    for owner in known:
        add(owner)
    limit = len(queue) + _MAX_SEARCHED_OWNERS
    for number, owner in enumerate(queue):
        if isinstance(owner.value, nn.Module):
            limit += 1
        elif number >= limit:
            continue
        for key, held in _held_values(owner):
            for name, part in members(f"{owner.name}.{key}", held):
                if type(part) is np.random.Generator:
                    # `spawn` advances this, which is not a part of the generator's state.
                    part = getattr(part.bit_generator, "seed_seq", None)
                if id(part) not in seen and _can_own(part, scope):
                    is_data = owner.is_data or isinstance(part, Dataset)
                    add(Owner(name, part, owner.root, is_data, _managed_keys(part, scope), parent=(owner.name, key)))
    for owner in list(queue):
        for parameter in _parameter_owners(owner):
            add(parameter)
    return owners


def members(name: str, value: Any, max_depth: int = _MAX_DEPTH) -> Iterator[Named]:
    """Yield a value, and the objects that it holds if it is a small container, a bound method or a ``partial``.

    Checkpoints hold these names.
    """
    if type(value) in SCALARS:
        return
    yield name, value
    cls = type(value)
    if cls is MethodType:
        yield f"{name}.__self__", value.__self__
    elif issubclass(cls, partial):
        for key, item in [*enumerate((value.func, *value.args)), *value.keywords.items()]:
            yield from members(f"{name}[{key!r}]", item, max_depth=0)
    elif issubclass(cls, list | tuple | dict) and max_depth and len(value) <= _MAX_ITEMS:
        for key, item in items(value):
            if type(key) in SCALARS:
                yield from members(f"{name}[{key!r}]", item, max_depth - 1)


def _held_values(owner: Owner) -> list[Named]:
    values = owner.attributes()
    if isinstance(owner.value, nn.Module):
        values.update(traversal.named_children(owner.value))
        # The keys of hooks count those of all modules in the process.
        values["forward_hooks"] = [
            *pytorch.forward_pre_hooks(owner.value).values(),
            *pytorch.forward_hooks(owner.value).values(),
        ]
        values["backward_hooks"] = pytorch.backward_hooks(owner.value)
    return [(key, values[key]) for key in sorted(values.keys() - local_keys(owner.value), key=str)]


def _parameter_owners(owner: Owner) -> Iterator[Owner]:
    """Yield the parameters of a module, on which programs keep masks and copies in full precision."""
    if not isinstance(owner.value, nn.Module):
        return
    for key, parameter in pytorch.own_parameters(owner.value).items():
        # The attributes of a sharded or quantized parameter are its values.
        if type(parameter) is nn.Parameter:
            yield Owner(f"{owner.name}.{key}", parameter, owner.root, parent=(owner.name, key))


def _can_own(value: object, scope: Scope) -> bool:
    kind = kind_of(value)
    # The run saves the tensors of its modules, but not their attributes.
    is_module = issubclass(type(value), nn.Module) and not issubclass(type(value), scope.types)
    if scope.excludes(value) and not is_module:
        return False
    if kind is Kind.CONTAINER or type(value) is FunctionType:
        return bool(fields(value))
    return kind in (Kind.OBJECT, Kind.OPAQUE)


def _managed_keys(value: object, scope: Scope) -> Container[str]:
    if isinstance(value, nn.Module):
        return MODULE_INTERNALS
    # An optimizer may be one of the run's, or share its state with one.
    if isinstance(value, Optimizer) and all(map(scope.excludes, value.param_groups)):
        return ("param_groups", "state") if scope.excludes(value.state) else ("param_groups",)
    return ()
