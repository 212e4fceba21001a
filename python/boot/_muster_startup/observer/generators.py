"""Seeds the global random generators for a block, and finds the generators that objects own."""

from __future__ import annotations

import gc
import pickle
import random
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import FunctionType, ModuleType
from typing import Any

import numpy
import torch

_OWNED_TYPES = (torch.Generator, random.Random, numpy.random.Generator, numpy.random.RandomState)
# A dataset may consist of millions of objects, but its generators are near its top.
_MAX_OBJECTS = 200_000
_MAX_MEMBERS = 1000


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed the global generators, and restore them afterwards."""
    python_state = random.getstate()
    numpy_state = numpy.random.get_state()
    devices = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []
    try:
        with torch.random.fork_rng(devices):
            random.seed(seed)
            numpy.random.seed(seed)
            torch.default_generator.manual_seed(seed)
            if devices:
                torch.cuda.manual_seed(seed)
            yield
    finally:
        random.setstate(python_state)
        numpy.random.set_state(numpy_state)


def global_generators() -> list[Any]:
    """Return the generators that a program uses by default. A module stands for its own."""
    generators = [random, numpy.random, torch.default_generator]
    if torch.cuda.is_initialized():
        generators.append(torch.cuda.default_generators[torch.cuda.current_device()])
    return generators


def owned_generators(*owners: object) -> list[Any]:
    """Return the generators that some objects refer to, directly or through others."""
    found = []
    pending = deque(owners)
    seen = {id(owner) for owner in owners}
    while pending:
        value = pending.popleft()
        if issubclass(type(value), _OWNED_TYPES):
            found.append(value)
            continue
        for member in _members(value)[:_MAX_MEMBERS]:
            if id(member) not in seen and len(seen) < _MAX_OBJECTS:
                seen.add(id(member))
                pending.append(member)
    return [generator for generator in found if not isinstance(generator, random.SystemRandom)]


def states(generators: Sequence[Any]) -> list[bytes]:
    """Return values that change whenever the generators are used."""
    return [pickle.dumps(_state(generator)) for generator in generators]


def advance(generators: Sequence[Any]) -> None:
    """Draw a number from each generator, which changes its later ones."""
    for generator in generators:
        if isinstance(generator, torch.Generator):
            torch.empty(1, device=generator.device).uniform_(generator=generator)
        else:
            generator.random()


def _members(value: object) -> list[Any]:
    # Every object of the process can be reached through a module, a class or a function's globals.
    if issubclass(type(value), (ModuleType, type)):
        return []
    if type(value) is FunctionType:
        return list(value.__closure__ or ())
    return gc.get_referents(value)


def _state(generator: Any) -> object:
    if isinstance(generator, torch.Generator):
        return generator.get_state().tolist()
    if isinstance(generator, numpy.random.Generator):
        return generator.bit_generator.state
    return generator.getstate() if hasattr(generator, "getstate") else generator.get_state()
