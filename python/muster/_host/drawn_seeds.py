"""Reports a script that has no seed, and refuses one that draws its seed from a generator which Muster has seeded."""

import random
import sys
import traceback
from collections.abc import Callable, Collection, Iterator
from functools import wraps
from types import CodeType, FrameType, ModuleType
from typing import Any

import numpy
import torch

from muster._host import startup
from muster._host.console import print_line
from muster._host.seeds import follows_script_seed
from muster._internals import frames
from muster._plan import launch_plan
from muster._warnings import require_allowed, warn

# A seed takes one or two 32-bit words of a generator, and a few more if some are rejected. Shuffling takes many.
_MAX_WORDS = 6
# A smaller seed could equal a draw by chance.
_MIN_SEED = 100
# About one in fifty of the seeds below this does too, so the calling code must also name a function that draws.
_MIN_CERTAIN_SEED = 1000
_DRAWING_FUNCTIONS = frozenset({"randint", "randrange", "getrandbits", "choice", "rand"})
_SAMPLE_METHODS = ("__getitem__", "__getitems__", "__iter__", "__next__")
# The sizes of the ranges from which scripts draw their seeds.
_POWERS = [*(10**exponent for exponent in range(3, 10)), *(2**exponent for exponent in range(10, 33))]
_ROUND_SIZES = [size for power in _POWERS for size in (power, power - 1)]

_SEED_FUNCTIONS: tuple[tuple[ModuleType, str], ...] = ((random, "seed"), (numpy.random, "seed"), (torch, "manual_seed"))
# The modules that seed a process which is forked from a preloaded interpreter.
_STARTUP_MODULES = ("_muster_startup", "_muster_startup.fork_server")


class SeedWatch:
    """Examines the generators at the script's first call of each seeding function, which erases the evidence."""

    def __init__(self) -> None:
        # The modules whose generators still have Muster's seed.
        self._unseeded: set[str] = set()
        # The seeds that equal a draw, each with the generator's module and whether chance is ruled out.
        self._drawn: dict[int, tuple[str, bool]] = {}
        self._replaced: dict[ModuleType, tuple[str, Callable[..., Any]]] = {}

    def start(self, unseeded: Collection[str]) -> None:
        """Replace each seeding function until it is called. The ``unseeded`` modules have Muster's seed."""
        self._unseeded = set(unseeded)
        # The script may have drawn its seed before it imported Muster.
        self._examine(torch.initial_seed(), frames.calling_frame())
        for module, name in _SEED_FUNCTIONS:
            wrapper = self._wrap(module, getattr(module, name))
            self._replaced[module] = name, wrapper
            setattr(module, name, wrapper)

    def finish(self, script_seed: int, run_seed: int | None) -> None:
        """Refuse a drawn seed, or mention a missing one. ``run_seed`` is the ``seed`` argument of the run."""
        self._examine(run_seed, frames.calling_frame())
        for module in list(self._replaced):
            self._restore(module)
        drawn = self._drawn
        is_unseeded = "torch" in self._unseeded and script_seed == 0
        self._drawn = {}
        self._unseeded = set()
        if not _is_new_job():
            return
        seed = next((seed for seed in drawn if seed in (script_seed, run_seed)), None)
        if seed is not None:
            _report_drawn(seed, *drawn[seed])
        elif is_unseeded and launch_plan().is_first:
            print_line("the script sets no seed for PyTorch, so it gets the seed 0; call torch.manual_seed for another")

    def _wrap(self, module: ModuleType, original: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(original)
        def seed(*args: Any, **kwargs: Any) -> Any:
            if module in self._replaced and frames.calling_module() not in _STARTUP_MODULES:
                self._restore(module)
                self._examine(next(iter([*args, *kwargs.values()]), None), frames.calling_frame())
                self._unseeded.discard(module.__name__)
            return original(*args, **kwargs)

        return seed

    def _restore(self, module: ModuleType) -> None:
        name, wrapper = self._replaced.pop(module)
        # The script may have wrapped the function too.
        if getattr(module, name) is wrapper:
            setattr(module, name, vars(wrapper)["__wrapped__"])

    def _examine(self, value: Any, caller: FrameType) -> None:
        if not self._unseeded or not isinstance(value, int | numpy.integer | torch.Tensor):
            return
        seed = int(value)
        if seed < _MIN_SEED or _is_written_down(seed, caller):
            return
        # A dataset draws a seed to give an image and its mask the same augmentation.
        if any(code.co_name in _SAMPLE_METHODS for code in _calling_code(caller)):
            return
        is_certain = seed >= _MIN_CERTAIN_SEED or any(
            not _DRAWING_FUNCTIONS.isdisjoint(code.co_names) for code in _calling_code(caller)
        )
        # Some libraries draw a number when they are imported, so the seed must also follow from the draw.
        lowest_values = {0, 1, 10 ** (len(str(seed)) - 1)}
        for generator, results in _last_draws():
            if generator in self._unseeded and any(seed - lowest in results for lowest in lowest_values):
                self._drawn[seed] = generator, is_certain


def _is_new_job() -> bool:
    """Return whether nothing has been trained with the seed yet. A job that has started keeps its seed."""
    plan = launch_plan()
    if plan.has_checkpoint or plan.replay or plan.diff or startup.has_job_trained():
        return False
    return follows_script_seed() or (plan.is_in_group and plan.branch_step is None)


def _report_drawn(seed: int, generator: str, is_certain: bool) -> None:
    problem = (
        f"drawn from {generator}, which Muster seeds with 0 so that all ranks prepare the same data, so it is the same"
        " in every job; for independent runs, pass the seed as an argument"
    )
    if is_certain:
        accepted = require_allowed("drawn-seed", f"the seed {seed} was {problem}")
        if launch_plan().is_first:
            warn(accepted, kind="accepted")
    elif launch_plan().is_first:
        warn(f"the seed {seed} may have been {problem}", kind="unknowable")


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
    constants = (constant for code in _calling_code(caller) for constant in code.co_consts)
    return any(type(constant) is int and constant == seed for constant in constants)


def _calling_code(caller: FrameType) -> Iterator[CodeType]:
    return (frame.f_code for frame, _ in traceback.walk_stack(caller))


SEED_WATCH = SeedWatch()
