"""Detects a script that draws its seed from a generator which Muster has seeded, so that every job gets the same."""

import random
import sys
from collections.abc import Callable, Iterator
from functools import wraps
from types import FrameType, ModuleType
from typing import Any

import numpy
import torch

from muster._internals import frames

# A seed takes one or two 32-bit words of a generator, and a few more if some are rejected. Shuffling takes many.
_MAX_WORDS = 6
# A smaller seed could equal a draw by chance.
_MIN_SEED = 100
# The sizes of the ranges from which scripts draw their seeds.
_POWERS = [*(10**exponent for exponent in range(3, 10)), *(2**exponent for exponent in range(10, 33))]
_ROUND_SIZES = [size for power in _POWERS for size in (power, power - 1)]

_SEED_FUNCTIONS: tuple[tuple[ModuleType, str], ...] = ((random, "seed"), (numpy.random, "seed"), (torch, "manual_seed"))


class SeedWatch:
    """Examines the generators at the script's first call of a seeding function, which erases the evidence."""

    def __init__(self) -> None:
        # The seed, and the module from whose generator it was drawn.
        self._drawn: tuple[int, str] | None = None
        self._replaced: list[tuple[ModuleType, str, Callable[..., Any]]] = []

    def start(self) -> None:
        """Replace the seeding functions until one of them is called, or the script creates its run."""
        for module, name in _SEED_FUNCTIONS:
            original = getattr(module, name)
            wrapper = self._wrap(original)
            self._replaced.append((module, name, wrapper))
            setattr(module, name, wrapper)

    def finish(self, script_seed: int) -> str | None:
        """Return a notice if the script's seed was drawn from Muster's default."""
        self._restore()
        if self._drawn is None or self._drawn[0] != script_seed:
            return None
        return (
            f"the seed {script_seed} was drawn from {self._drawn[1]}, which has Muster's default seed, so it is the"
            " same in every job; for independent runs, pass the seed as an argument"
        )

    def _wrap(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def seed(*args: Any, **kwargs: Any) -> Any:
            if self._replaced:
                self._restore()
                self._examine(next(iter([*args, *kwargs.values()]), None), frames.calling_frame())
            return original(*args, **kwargs)

        return seed

    def _restore(self) -> None:
        while self._replaced:
            module, name, wrapper = self._replaced.pop()
            # The script may have wrapped the function too.
            if getattr(module, name) is wrapper:
                setattr(module, name, vars(wrapper)["__wrapped__"])

    def _examine(self, value: Any, caller: FrameType) -> None:
        if not isinstance(value, int | numpy.integer | torch.Tensor):
            return
        seed = int(value)
        if seed < _MIN_SEED or _is_written_down(seed, caller):
            return
        # Some libraries draw a number when they are imported, so the seed must also follow from the draw.
        lowest_values = {0, 1, 10 ** (len(str(seed)) - 1)}
        for generator, results in _last_draws():
            if any(seed - lowest in results for lowest in lowest_values):
                self._drawn = (seed, generator)


def _last_draws() -> Iterator[tuple[str, set[int]]]:
    """Yield each generator that has given only a few words since its seed 0, with the numbers that those can make."""
    python = random.Random(0)
    of_numpy = numpy.random.RandomState(0)
    of_torch = torch.Generator().manual_seed(0)
    python_words = [0]
    # NumPy and PyTorch have the same words.
    words = [0]
    for _ in range(_MAX_WORDS):
        python_words.append(python.getrandbits(32))
        words.append(int.from_bytes(of_numpy.bytes(4), "little"))
        torch.rand(1, generator=of_torch, dtype=torch.float32, device="cpu")
        if python.getstate() == random.getstate():
            high_bits = {python_words[-1] >> shift for shift in range(32)}
            yield "random", {python_words[-2], *high_bits, *_scaled_fractions(*python_words[-2:])}
        if _are_equal(of_numpy.get_state(), numpy.random.get_state()):
            low_bits = {words[-1] % (1 << length) for length in range(33)}
            yield "numpy.random", low_bits | _scaled_fractions(*words[-2:])
        if torch.equal(of_torch.get_state(), torch.get_rng_state()):
            numbers = (words[-1], words[-2] << 32 | words[-1])
            yield "torch", {number % size for number in numbers for size in _ROUND_SIZES}


def _scaled_fractions(first: int, second: int) -> set[int]:
    """Return the results of ``int(random() * size)``, if ``random()`` has taken these words."""
    fraction = ((first >> 5 << 26) + (second >> 6)) / (1 << 53)
    return {int(fraction * size) for size in _ROUND_SIZES}


def _are_equal(left: Any, right: Any) -> bool:
    return isinstance(right, tuple) and left[2] == right[2] and numpy.array_equal(left[1], right[1])


def _is_written_down(seed: int, caller: FrameType) -> bool:
    """Return whether the seed is in the arguments or in the calling code, so that the draw was for something else."""
    if any(word.rpartition("=")[2] == str(seed) for word in sys.argv):
        return True
    frame: FrameType | None = caller
    while frame is not None:
        if any(type(constant) is int and constant == seed for constant in frame.f_code.co_consts):
            return True
        frame = frame.f_back
    return False


SEED_WATCH = SeedWatch()
