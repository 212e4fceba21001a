"""Seeding that keeps random numbers the same on every rank and across restarts."""

import hashlib
import random
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy
import torch


def seed(key: int) -> None:
    """Seed the global generators of PyTorch, ``random`` and NumPy."""
    seed_torch(key)
    random.seed(key)
    numpy.random.seed(key % (1 << 32))


def seed_torch(key: int) -> None:
    """Seed only the global generators of PyTorch."""
    torch.default_generator.manual_seed(key)
    if torch.cuda.is_initialized():
        torch.cuda.manual_seed_all(key)


def seed_for(*keys: int) -> None:
    """Seed the global generators from a hash of the given integers."""
    seed(hash_keys(keys))


def hash_keys(keys: tuple[int, ...]) -> int:
    """Return the seed that :func:`seed_for` sets."""
    return int.from_bytes(hashlib.sha256(repr(keys).encode()).digest()[:8], "little") >> 2


def global_states() -> list[Any]:
    """Return the states of the global generators, including that of the current GPU."""
    states = [random.getstate(), numpy.random.get_state(), torch.get_rng_state()]
    return [*states, torch.cuda.get_rng_state()] if torch.cuda.is_initialized() else states


@contextmanager
def using_states(states: list[Any]) -> Iterator[None]:
    """Draw from ``states``, a result of :func:`global_states`, which is updated. Other code does not notice this."""
    outer = global_states()
    _set_global_states(states)
    try:
        yield
    finally:
        states[:] = global_states()
        _set_global_states(outer)


def _set_global_states(states: list[Any]) -> None:
    python_state, numpy_state, cpu_state, *gpu_states = states
    random.setstate(python_state)
    numpy.random.set_state(numpy_state)
    torch.set_rng_state(cpu_state)
    for state in gpu_states:
        torch.cuda.set_rng_state(state)


@contextmanager
def restoring_generators(parameters: Iterable[torch.Tensor]) -> Iterator[None]:
    """Restore the global generators afterwards, including those of the parameters' GPUs."""
    python_state = random.getstate()
    numpy_state = numpy.random.get_state()
    try:
        with torch.random.fork_rng({parameter.device for parameter in parameters if parameter.is_cuda}):
            yield
    finally:
        random.setstate(python_state)
        numpy.random.set_state(numpy_state)
