"""Seeds the random generators that datasets, transforms and collators own.

Left alone, such a generator would depend on the samples that its process happened to read before, and would start over
in each new worker process.
"""

import operator
import os
import pickle
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from hashlib import sha256
from typing import Any, TypeVar

import numpy as np
import torch

from muster._data.generator_search import DATA_TYPES, GeneratorSearch
from muster._random import hash_keys, seed_for, seed_torch
from muster._scan.generators import RandomGenerator, set_generator_state, state_bytes

Value = TypeVar("Value")

# The number of objects, nearest first, whose attributes are checked for replacements around every read.
_NUM_WATCHED = 32
# For fewer samples, finding out whether they use a generator takes longer than seeding it.
_MIN_LAZY_SAMPLES = 8


class OwnedGenerators:
    """The generators that can be reached from some objects. Only those that reading draws from are seeded."""

    def __init__(self, *owners: object) -> None:
        self._owners = owners
        self._search()
        # Generators that start alike stay alike, because they may transform an image and its mask.
        first: dict[bytes, str] = {}
        self._seed_names = {path: first.setdefault(state, path) for path, state in self.states().items()}
        # The paths of the generators that reading has drawn from in this process and epoch.
        self._drawn: set[str] = set()
        self._process_and_epoch = (os.getpid(), 0)
        # Whether a sample has drawn from `random` or NumPy, and whether one has done so without a seed of its own.
        self._draws_outside_torch = False
        self._has_missed_seed = False

    def read(self, epoch: int, function: Callable[[], Value]) -> Value:
        """Return the result of ``function``, which calls :meth:`seed` or :meth:`seed_each` before it draws.

        The call is repeated if it turns out to draw from a generator that was not seeded, or to create one.
        """
        if self._process_and_epoch != (os.getpid(), epoch):
            self._process_and_epoch = (os.getpid(), epoch)
            self._drawn = set()
            self._search()
        self._search_if_changed()
        while True:
            generators = self._generators
            before = self.states()
            self._has_missed_seed = False
            value = function()
            self._search_if_changed()
            drawn = {
                path
                for path, generator in self._generators.items()
                if path not in self._drawn
                and (generator is not generators.get(path) or state_bytes(generators[path]) != before[path])
            }
            self._drawn |= drawn
            # The training loop may share a generator, and must not see which samples this process has read.
            for path in self._drawn & before.keys():
                _set_state(generators[path], before[path])
            if not (drawn or self._has_missed_seed):
                return value

    def seed(self, *keys: int) -> None:
        """Seed the global generators and the owned ones."""
        seed_for(*keys)
        if self._drawn:
            self.seed_only(self._drawn & self._generators.keys(), *keys)

    def seed_each(self, seed: int, positions: Sequence[tuple[int, int]]) -> Iterator[tuple[int, int]]:
        """Yield the position of each sample, with the effect of a call of :meth:`seed` for it.

        Seeding ``random`` and NumPy takes longer than reading a small sample, so it is left out until one is used.
        """
        rest = positions
        if len(positions) >= _MIN_LAZY_SAMPLES and not (self._draws_outside_torch or self._drawn):
            # Drawing a number shows a generator's position faster than reading its state does.
            self.seed(seed, *positions[0])
            first_draw = _draw_outside_torch()
            second_draw = _draw_outside_torch()
            self.seed(seed, *positions[0])
            yield positions[0]
            rest = positions[1:]
            self._draws_outside_torch = _draw_outside_torch() != first_draw
            if not self._draws_outside_torch:
                for position in positions[1:-1]:
                    seed_torch(hash_keys((seed, *position)))
                    yield position
                # The code that follows may draw from the last sample's generators.
                rest = positions[-1:]
                self._draws_outside_torch = self._has_missed_seed = _draw_outside_torch() != second_draw
        for position in rest:
            self.seed(seed, *position)
            yield position

    def seed_only(self, paths: Iterable[str], *keys: int) -> None:
        """Seed some of the owned generators."""
        for path in paths:
            digest = sha256(repr((self._seed_names.get(path, path), keys)).encode()).digest()
            _seed(self._generators[path], int.from_bytes(digest[:7], "little"))

    def states(self) -> dict[str, bytes]:
        """Return the state of each generator, by the path of attributes that leads to it."""
        return {path: state_bytes(generator) for path, generator in self._generators.items()}

    def restore(self, states: dict[str, bytes]) -> None:
        """Restore the result of :meth:`states`."""
        for path, state in states.items():
            _set_state(self._generators[path], state)

    @contextmanager
    def using(self, states: dict[str, bytes]) -> Iterator[None]:
        """Draw from ``states``, a result of :meth:`states`, which is updated. Other code does not notice this."""
        outer = self.states()
        self.restore(states)
        try:
            yield
        finally:
            states.update(self.states())
            self.restore(outer)

    def _search(self) -> None:
        search = GeneratorSearch(self._owners)
        self._generators = search.generators
        nearest_first = sorted(search.objects, key=operator.itemgetter(0))
        self._watched = [fields for _, fields in nearest_first[:_NUM_WATCHED]]
        self._members = self._current_members()

    def _search_if_changed(self) -> None:
        previous = self._members
        self._members = self._current_members()
        added = self._members.keys() - previous.keys()
        if any(GeneratorSearch((self._members[identity],)).generators for identity in added):
            self._search()

    def _current_members(self) -> dict[int, Any]:
        return {
            id(value): value for fields in self._watched for value in fields.values() if type(value) not in DATA_TYPES
        }


def _draw_outside_torch() -> tuple[float, float]:
    return random.random(), np.random.random()


def _set_state(generator: RandomGenerator, data: bytes) -> None:
    is_tensor = isinstance(generator, torch.Generator)
    state = torch.frombuffer(bytearray(data), dtype=torch.uint8) if is_tensor else pickle.loads(data)
    set_generator_state(generator, state)


def _seed(generator: Any, key: int) -> None:
    if isinstance(generator, torch.Generator):
        generator.manual_seed(key)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(key).state
    else:
        generator.seed(key % (1 << 32))
