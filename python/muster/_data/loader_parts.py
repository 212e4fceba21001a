"""Finds the ``DataLoader`` objects inside a loader that a library or a program has built around them."""

from collections.abc import Iterable
from types import GeneratorType
from typing import Any

from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler

from muster._internals import pytorch
from muster._scan.exclusions import instance_dict

# A longer container holds samples or batches, not loaders.
_MAX_ITEMS = 64


def is_loader(value: object) -> bool:
    """Return whether a value is an iterable of batches that is not also a dataset, and can be iterated again."""
    kind = type(value)
    is_other = hasattr(kind, "__getitem__") or issubclass(kind, Dataset | GeneratorType | nn.Module)
    return issubclass(kind, DataLoader) or (hasattr(kind, "__iter__") and not is_other)


def has_own_iteration(loader: object) -> bool:
    """Return whether iterating over a loader runs other code than that of ``DataLoader``."""
    kind = type(loader)
    if not issubclass(kind, DataLoader):
        return True
    return kind.__iter__ is not DataLoader.__iter__ or pytorch.replaces_iterator(loader)


def layers_of(loader: object) -> list[Any]:
    """Return a loader, followed by all those that it wraps."""
    found = [loader]
    for outer in found:
        for value in _held_values(outer):
            is_layer = (
                is_loader(value) and not issubclass(type(value), Sampler) and not pytorch.is_loader_iterator(value)
            )
            if is_layer and instance_dict(value) and all(value is not each for each in found):
                found.append(value)
    return found


def bases_of(loader: object) -> list[DataLoader[Any]]:
    """Return the instances of ``DataLoader`` among a loader's layers."""
    return [layer for layer in layers_of(loader) if issubclass(type(layer), DataLoader)]


def first_base(loader: object) -> DataLoader[Any]:
    """Return the ``DataLoader`` whose dataset and options describe a loader. It is empty if the loader wraps none."""
    bases = bases_of(loader)
    return bases[0] if bases else DataLoader(Dataset(), batch_size=None, sampler=[])


def index_sampler(loader: DataLoader[Any]) -> Any:
    """Return the sampler whose elements the loader turns into batches."""
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


def length_of(value: Any) -> int | None:
    """Return the length of a loader, a sampler or a dataset, if it has one."""
    try:
        return len(value)
    except (TypeError, NotImplementedError):
        return None


def _held_values(owner: object) -> Iterable[object]:
    attributes: dict[str, Any] = instance_dict(owner)
    for value in [value for key, value in attributes.items() if key not in ("dataset", "sampler", "batch_sampler")]:
        if type(value) in (list, tuple, dict) and len(value) <= _MAX_ITEMS:
            yield from value.values() if type(value) is dict else value
        else:
            yield value
