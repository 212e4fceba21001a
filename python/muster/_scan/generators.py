"""Reads and sets the states of the random number generators of Python, NumPy and PyTorch."""

import pickle
import random
from typing import Any, TypeAlias

import numpy as np
import torch

GENERATORS = (random.Random, np.random.RandomState, np.random.Generator, torch.Generator)
RandomGenerator: TypeAlias = "random.Random | np.random.RandomState | np.random.Generator | torch.Generator"

# The run seeds these for every micro-batch. The functions of both modules are methods of a generator.
GLOBAL_GENERATORS = (
    random.random.__self__,  # type: ignore[attr-defined]
    np.random.rand.__self__,  # type: ignore[attr-defined]
    torch.default_generator,
)


def generator_state(generator: RandomGenerator) -> object:
    """Return the state of a generator."""
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    if isinstance(generator, random.Random):
        # The method of the subclass `SystemRandom` raises an error.
        return random.Random.getstate(generator)
    return generator.get_state()


def set_generator_state(generator: RandomGenerator, state: Any) -> None:
    """Restore the result of :func:`generator_state`."""
    if isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif isinstance(generator, random.Random):
        random.Random.setstate(generator, state)
    else:
        generator.set_state(state)


def state_bytes(generator: RandomGenerator) -> bytes:
    """Return the state of a generator in a form that can be compared."""
    state = generator_state(generator)
    # A pickled tensor includes its address.
    return state.numpy().tobytes() if isinstance(state, torch.Tensor) else pickle.dumps(state)
