"""Reproduces the epochs of a sampler that keeps state, such as one that shuffles in place with its own generator.

Its order in an epoch depends on all earlier epochs. A process gets there by iterating over them, from a copy of the
sampler's initial attributes.
"""

import copy
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import numpy
import torch

from muster._data.samples import unwrap_all
from muster._host.seeds import is_unseeded
from muster._origin import FRAMEWORKS
from muster._scan.exclusions import instance_dict
from muster._scan.generators import GENERATORS, GLOBAL_GENERATORS, generator_state
from muster._scan.graph import MISSING

_Epoch = TypeVar("_Epoch")

# The copied attributes of each sampler.
_State = list[dict[str, Any]]

# The samplers of these packages take their order from `set_epoch`, the global generators or the samplers they wrap.
_FRAMEWORKS = {"builtins", "muster", *(name for name, row in FRAMEWORKS.items() if row.get("has_plain_samplers"))}

_MAX_DEPTH = 3


class SamplerReplay:
    """The state of the program's own samplers among ``samplers``. Create it before they are iterated."""

    def __init__(self, samplers: Sequence[object], dataset: object) -> None:
        datasets = set(map(id, unwrap_all(dataset)))
        self._samplers = _own_samplers(samplers, dataset)
        self._initial = [
            {
                key: value if id(value) in datasets else copy_attribute(value)
                for key, value in instance_dict(sampler).items()
            }
            for sampler in self._samplers
        ]
        # A copy cannot tell this, because NumPy 1 gives it a new seed sequence.
        self._unseeded = [_unseeded_generators(sampler) for sampler in self._samplers]
        # The state before some recent epochs, by their number.
        self._known: dict[int, _State] = {}

    def start(self) -> bool:
        """Keep the attributes that iterating has changed. Returns False if one is a generator without a seed."""
        pairs = zip(self._samplers, self._initial, strict=True)
        self._initial = [_changed_attributes(sampler, saved) for sampler, saved in pairs]
        return all(names.isdisjoint(changed) for names, changed in zip(self._unseeded, self._initial, strict=True))

    def sample(self, number: int, iterate: Callable[[int], _Epoch]) -> _Epoch:
        """Return ``iterate(number)``, as after all earlier epochs. The samplers then have their initial state again."""
        start = max((known for known in self._known if known <= number), default=0)
        self._assign(_copy_state(self._known.get(start, self._initial)))
        for earlier in range(start, number):
            iterate(earlier)
        before = self._capture()
        epoch = iterate(number)
        self._known = {number: before, number + 1: self._capture()}
        self._assign(self._initial)
        return epoch

    def _capture(self) -> _State:
        pairs = zip(self._samplers, self._initial, strict=True)
        return _copy_state([{key: vars(sampler).get(key, MISSING) for key in keys} for sampler, keys in pairs])

    def _assign(self, state: _State) -> None:
        for sampler, values in zip(self._samplers, state, strict=True):
            for key, value in values.items():
                if value is MISSING:
                    vars(sampler).pop(key, None)
                else:
                    vars(sampler)[key] = value


def name_of(samplers: Sequence[object], dataset: object) -> str:
    """Return the class that an error about the order should name: the program's own sampler, if there is one."""
    own = _own_samplers(samplers, dataset)
    public = [each for each in samplers if not type(each).__module__.startswith("muster.")]
    return type(own[-1] if own else (public or samplers)[0]).__name__


def _own_samplers(samplers: Sequence[object], dataset: object) -> list[object]:
    datasets = set(map(id, unwrap_all(dataset)))
    others = [sampler for sampler in samplers if id(sampler) not in datasets]
    return [each for each in others if type(each).__module__.partition(".")[0] not in _FRAMEWORKS]


def _unseeded_generators(sampler: object) -> set[str]:
    """Return the names of the attributes that are generators without a seed."""
    attributes = instance_dict(sampler).items()
    return {name for name, value in attributes if isinstance(value, GENERATORS) and is_unseeded(value)}


def _changed_attributes(sampler: object, saved: dict[str, Any]) -> dict[str, Any]:
    """Return the saved values of the attributes that have changed or were added."""
    current = instance_dict(sampler)
    return {key: saved.get(key, MISSING) for key in current if not is_unchanged(saved.get(key, MISSING), current[key])}


def _copy_state(state: _State) -> _State:
    return [{key: copy_attribute(value) for key, value in values.items()} for values in state]


def copy_attribute(value: Any, depth: int = _MAX_DEPTH) -> Any:
    """Copy generators and nested containers of indices. Other objects are shared."""
    if isinstance(value, torch.Generator):
        return value if value in GLOBAL_GENERATORS else torch.Generator(value.device).set_state(value.get_state())
    if isinstance(value, GENERATORS):
        return value if value in GLOBAL_GENERATORS else _copy_generator(value)
    if _is_index_array(value):
        return value.clone() if isinstance(value, torch.Tensor) else value.copy()
    if not depth or not isinstance(value, list | dict | set | deque):
        return value
    copied = copy.copy(value)
    if isinstance(copied, list) and copied and not isinstance(copied[0], int):
        copied[:] = [copy_attribute(item, depth - 1) for item in copied]
    elif isinstance(copied, dict):
        copied.update({key: copy_attribute(item, depth - 1) for key, item in copied.items()})
    return copied


def _copy_generator(generator: Any) -> Any:
    try:
        return copy.deepcopy(generator)
    except NotImplementedError:
        # A `SystemRandom` has no state.
        return generator


def _is_index_array(value: object) -> bool:
    if type(value) is torch.Tensor:
        return not value.is_floating_point()
    return type(value) is numpy.ndarray and value.dtype.kind in "biu"


def is_unchanged(saved: Any, current: Any) -> bool:
    """Return whether a value still equals the result of :func:`copy_attribute`."""
    if saved is current:
        return True
    if type(saved) is not type(current):
        return False
    if isinstance(saved, GENERATORS):
        return is_unchanged(generator_state(saved), generator_state(current))
    if isinstance(saved, torch.Tensor | numpy.ndarray):
        return saved.shape == current.shape and bool((saved == current).all())
    if isinstance(saved, dict):
        return list(saved) == list(current) and all(map(is_unchanged, saved.values(), current.values()))
    if isinstance(saved, list | tuple | deque):
        return len(saved) == len(current) and all(map(is_unchanged, saved, current))
    return isinstance(saved, int | float | str | set) and saved == current
