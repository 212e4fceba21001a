"""Detects objects whose state a restart would lose, or that would depend on the batches that a rank computes."""

import random
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from accelerate import Accelerator
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, Sampler

from muster._data.generators import OwnedGenerators
from muster._data.preview import spread
from muster._state.structure import probe
from muster.accelerate._variables import script_variables

# The number of an object's tensors that are compared.
_NUM_SAMPLED = 16
# A longer list of tensors is taken for a dataset.
_MAX_COPIES = 4096

_GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)

# A few values of each object, by the object's name and the value's place in it.
Sample = dict[tuple[str, Any], str]


class Objects:
    """The objects of the script that have a ``state_dict``. ``saved`` are the prepared and the ``registered`` ones."""

    def __init__(self, saved: Sequence[Any], registered: Sequence[Any]) -> None:
        self.saved_ids = _with_members(saved)
        self._registered = {type(each).__name__ + "'" * number: each for number, each in enumerate(registered)}
        variables = script_variables(self.saved_ids)
        self._unsaved = {name: self._unsaved_part(each) for name, each in variables.items() if _is_stateful(each)}
        modules = [part for part in saved if isinstance(part, nn.Module)]
        stored = {tensor.data_ptr() for part in modules for tensor in (*part.parameters(), *part.buffers())}
        self._unsaved.update({name: [each] for name, each in variables.items() if _has_copies(each, stored)})
        self._generators = {
            name: OwnedGenerators(each)
            for name, each in variables.items()
            if issubclass(type(each), _GENERATORS) and each is not torch.default_generator
        }
        self._initial = _sample(self._unsaved)

    def check_unsaved(self) -> None:
        """Raise an error if an object that is not saved has changed."""
        if name := _changed(self._initial, _sample(self._unsaved)):
            raise RuntimeError(
                f"{name} changes during training, but is not saved, so a restart would lose its state; pass it to"
                f" accelerator.prepare, or call accelerator.register_for_checkpointing({name}) before the loop, which"
                " needs the methods state_dict and load_state_dict"
            )

    def sample_registered(self) -> Sample:
        """Return the argument for a later :meth:`check_registered`."""
        return _sample(self._registered)

    def check_registered(self, before: Sample) -> None:
        """Raise an error if a registered object has changed in code that runs for every batch."""
        if name := _changed(before, self.sample_registered()).rstrip("'"):
            raise RuntimeError(
                f"the registered {name} changes with every batch, whose number in a step depends on the number of"
                " ranks; change it only under `if accelerator.sync_gradients`"
            )

    def sample_generators(self) -> Sample:
        """Return the argument for a later :meth:`check_generators`."""
        return {(name, None): repr(owner.states()) for name, owner in self._generators.items()}

    def check_generators(self, before: Sample) -> None:
        """Raise an error if a forward pass has drawn from one of the script's own generators."""
        if name := _changed(before, self.sample_generators()):
            raise RuntimeError(
                f"training draws random numbers from {name}, whose state would depend on the batches that this rank has"
                " computed; use the global generators, which Muster seeds for each batch"
            )

    def _unsaved_part(self, value: Any) -> Any:
        if isinstance(value, nn.Module):
            return [parameter for parameter in value.parameters() if id(parameter) not in self.saved_ids]
        return value


def _is_stateful(value: Any) -> bool:
    kind = type(value)
    if not hasattr(kind, "state_dict") or issubclass(kind, DataLoader | Dataset | Sampler):
        return False
    # The `state_dict` of a trainer repeats those of its members.
    return not any(issubclass(type(member), Accelerator) for member in getattr(value, "__dict__", {}).values())


def _has_copies(value: Any, stored: set[int]) -> bool:
    """Return whether a value is a collection of tensors outside the models, such as a hand-written moving average."""
    items = value.values() if type(value) in (dict, OrderedDict) else value
    if type(value) not in (list, dict, OrderedDict) or not 0 < len(items) <= _MAX_COPIES:
        return False
    are_copies = all(type(item) is Tensor and not item.is_sparse and item.data_ptr() not in stored for item in items)
    return are_copies and any(item.dim() for item in items)


def _with_members(objects: Sequence[Any]) -> set[int]:
    """Return the ``id`` of each object, and of those that its state includes, such as a wrapped scheduler."""
    found = set()
    pending = list(objects)
    while pending:
        if id(value := pending.pop()) in found:
            continue
        found.add(id(value))
        if isinstance(value, nn.Module):
            found.update(map(id, value.parameters()))
            continue
        for member in getattr(value, "__dict__", {}).values():
            items = member if type(member) in (list, tuple) else [member]
            pending += [item for item in items if hasattr(type(item), "state_dict")]
    return found


def _sample(objects: Mapping[str, Any]) -> Sample:
    sample: Sample = {}
    for name, value in objects.items():
        state: Any = list(value.parameters()) if isinstance(value, nn.Module) else value
        leaves = list(_leaves(state if type(state) is list else state.state_dict()))
        sample[name, None] = repr([len(leaves), *(leaf for leaf in leaves if isinstance(leaf, int | float))])
        tensors = [leaf for leaf in leaves if type(leaf) in (Tensor, nn.Parameter)]
        for number, tensor in enumerate(spread(tensors, _NUM_SAMPLED)):
            # A frozen model may be offloaded or converted between steps.
            if not tensor.is_meta:
                sample[name, (number, tensor.dtype)] = repr(probe(tensor).tolist())
    return sample


def _leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from _leaves(item)
    else:
        yield value


def _changed(before: Sample, after: Sample) -> str:
    return next((key[0] for key, value in before.items() if after.get(key, value) != value), "")
