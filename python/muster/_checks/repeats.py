"""``Repeats``: tells two readers that go through the same data from two that meet by chance."""

from collections.abc import Iterable
from typing import Any, NamedTuple

# Readers that draw from a few samples meet by chance, but soon run out of new values. For two of them, the chance of a
# streak of this length is below 1e-5 for any number of equally likely samples.
MIN_STREAK = 5

_MAX_VALUES = 1 << 16

Topic = tuple[Any, ...]


class Reading(NamedTuple):
    # Only the readings of one topic are compared.
    topic: Topic
    # A shard or a process.
    reader: int
    position: int
    # The checksum of what the reader has found at that position.
    value: int


class Repeats:
    """Counts the consecutive observed steps in which the same two readers find the same value at the same position.

    A value that has also occurred at another position does not count, so neither do constants or recurring labels.
    """

    def __init__(self) -> None:
        # The first reading of each value, or None once it has occurred at another position.
        self._origins: dict[tuple[Topic, int], Reading | None] = {}
        self._streaks: dict[tuple[Topic, frozenset[int]], int] = {}

    @property
    def is_suspicious(self) -> bool:
        """Whether a streak has begun, so that the next step is worth observing."""
        return any(1 < length < MIN_STREAK for length in self._streaks.values())

    def add_step(self, readings: Iterable[Reading]) -> dict[Topic, int]:
        """Record the readings of a step, and return the longest current streak of each topic that has one."""
        if len(self._origins) > _MAX_VALUES:
            self._origins.clear()
        repeated = []
        for reading in readings:
            key = reading.topic, reading.value
            origin = self._origins.setdefault(key, reading)
            if origin is None or origin.position != reading.position:
                self._origins[key] = None
            elif origin.reader != reading.reader:
                repeated.append((key, (reading.topic, frozenset((origin.reader, reading.reader)))))
        self._streaks = {pair: self._streaks.get(pair, 0) + 1 for key, pair in repeated if self._origins[key]}
        longest: dict[Topic, int] = {}
        for (topic, _), length in self._streaks.items():
            longest[topic] = max(length, longest.get(topic, 0))
        return longest
