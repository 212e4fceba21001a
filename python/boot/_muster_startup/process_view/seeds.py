"""Makes ``manual_seed(seed + rank)`` set the first rank's seed in every process.

DDP starts from the first rank's weights, and Muster seeds each shard itself. A process that replaces the first rank
must therefore create the same model, and choose the same seed for the run.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any

from ..origin import FRAMEWORKS
from ..patches import patch


class _RankDependent(int):
    """A number that is computed from the rank. It also has the value that it would have on the first rank."""

    on_first: int

    def __add__(self, other: Any) -> Any:
        return _combine(operator.add, self, other)

    def __mul__(self, other: Any) -> Any:
        return _combine(operator.mul, self, other)

    def __sub__(self, other: Any) -> Any:
        return _combine(operator.sub, self, other)

    def __rsub__(self, other: Any) -> Any:
        return _combine(operator.sub, other, self)

    __radd__ = __add__
    __rmul__ = __mul__

    def __reduce__(self) -> tuple[type, tuple[int]]:
        return int, (int(self),)


def install() -> None:
    """Patches the seeding functions of a process that does not start as the first rank."""
    functions = {"numpy.random": ["seed"], "random": ["seed"]}
    for framework in FRAMEWORKS.values():
        functions.update(framework.get("seeding", {}))
    for module, names in functions.items():
        patch(module, dict.fromkeys(names, _seed_as_first))


def other_rank() -> int:
    """Returns 1, as a number that seeds like 0."""
    return _create(value=1, on_first=0)


def _create(value: int, on_first: int) -> _RankDependent:
    number = _RankDependent(value)
    number.on_first = on_first
    return number


def _combine(operation: Callable[[int, int], int], left: Any, right: Any) -> Any:
    if not (isinstance(left, int) and isinstance(right, int)):
        return NotImplemented
    return _create(operation(int(left), int(right)), on_first=operation(_on_first(left), _on_first(right)))


def _on_first(value: Any) -> Any:
    return value.on_first if isinstance(value, _RankDependent) else value


def _seed_as_first(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    return original(*map(_on_first, args), **{name: _on_first(value) for name, value in kwargs.items()})
