"""The seeds that a script has set, and the defaults for the generators that it has not seeded."""

import random

import numpy
import torch

from muster import _random
from muster._internals import others
from muster._plan import SEED_OF_SCRIPT, launch_plan

_MAX_SEED = (1 << 32) - 1
# The number of 32-bit words in the state of a Mersenne Twister.
_NUM_WORDS = 624

_script_seed = 0
# The last seed that a training loop has set in place of the script's.
_loop_seed: int | None = None


def seed_unseeded_generators() -> set[str]:
    """Seed with 0 what the program has not seeded, so that all ranks get the same initial weights and file order.

    Returns the modules whose generators have their seed from Muster.
    """
    # A rank seeds these two before its program starts.
    seeded = {"random", "numpy.random"} if launch_plan().is_on_rank else set()
    # PyTorch's default seed has 64 random bits. A seed chosen by the user is assumed to fit in 32.
    if torch.initial_seed() > _MAX_SEED:
        torch.default_generator.manual_seed(0)
        # CUDA seeds itself randomly on initialization. This call is deferred until then, and does not initialize CUDA.
        torch.cuda.manual_seed_all(0)
        seeded.add("torch")
    if _has_system_seed(random.getstate()[1]):
        random.seed(0)
        seeded.add("random")
    if others.has_system_seed(numpy.random):
        numpy.random.seed(0)
        seeded.add("numpy.random")
    return seeded


def is_unseeded(generator: object) -> bool:
    """Return whether a generator that has not been used yet is known to have its seed from the system."""
    if isinstance(generator, random.Random):
        return _has_system_seed(random.Random.getstate(generator)[1])
    if isinstance(generator, torch.Generator):
        return False
    return others.has_system_entropy(generator)


def seed_of_script() -> int:
    """Return the last seed that the script has given to PyTorch, reduced to 32 bits."""
    global _script_seed
    seed = torch.initial_seed()
    if seed != _loop_seed:
        _script_seed = seed if seed <= _MAX_SEED else seed % _MAX_SEED
    return _script_seed


def seed_of_job(own: int) -> int:
    """Return the seed that the job has recorded, or ``own`` if the program may choose."""
    return own if follows_script_seed() else int(launch_plan().seed)


def follows_script_seed() -> bool:
    """Return whether the program chooses the seed, because no job has fixed one."""
    return launch_plan().seed == SEED_OF_SCRIPT


def seed_in_loop(key: int) -> None:
    """Seed the global generators. A later run in this process does not take this for the script's seed."""
    global _loop_seed
    _loop_seed = key
    _random.seed(key)


def _has_system_seed(state: tuple[int, ...]) -> bool:
    """Return whether a state of ``random`` is unused, and comes from the system's entropy. The module keeps no seed.

    Seeding mixes a key into the state, and repeats the key if it is shorter. This undoes the mixing (``init_by_array``
    in Matsumoto and Nishimura's reference code). Only the system's key is too long to repeat.
    """
    *words, position = state
    if position != _NUM_WORDS or words[0] != 1 << 31:
        return False

    def scrambled(word: int, factor: int) -> int:
        return (word ^ word >> 30) * factor & _MAX_SEED

    initial = [19650218]
    for index in range(1, _NUM_WORDS):
        initial.append(scrambled(initial[-1], 1812433253) + index & _MAX_SEED)
    # The state after the first of the two passes. Its first words were mixed twice, and are left out.
    mixed = {
        index: (words[index] + index & _MAX_SEED) ^ scrambled(words[index - 1], 1566083941)
        for index in range(3, _NUM_WORDS)
    }
    key = [
        mixed[index] - (initial[index] ^ scrambled(mixed[index - 1], 1664525)) & _MAX_SEED
        for index in range(4, _NUM_WORDS)
    ]
    return key[0] not in key[1:]
