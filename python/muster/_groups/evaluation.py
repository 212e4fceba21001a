"""Divides an evaluation's chunks among replica groups and the coordinates of their data mesh."""

from collections.abc import Iterator
from typing import Any

from muster._groups.members import Members
from muster._loop.evaluation import DatasetEvaluator, Evaluator
from muster._serialize import dumps, loads


def assign_chunks(num_chunks: int, members: Members, index: int, count: int) -> Iterator[tuple[int, bool]]:
    """Yield the chunks of a member of group ``index`` of ``count``, and whether each one's value counts.

    All members must run equally many forward passes, so one that has no chunk left repeats that of another.
    """
    for first in range(0, num_chunks, members.data_size)[index::count]:
        own = first + members.coordinate
        yield (own, True) if own < num_chunks else (first, False)


def merge_chunks(evaluator: Evaluator, reports: list[Any]) -> list[bytes]:
    """Return one payload per chunk, given the numbers and payloads that all members have reported."""
    payloads: dict[int, bytes] = {}
    for chunk, payload in reports:
        if payloads.setdefault(chunk, payload) != payload and isinstance(evaluator, DatasetEvaluator):
            # In a pipeline, only the last stage has the outputs.
            weight, outputs = loads(payloads[chunk])
            _, others = loads(payload)
            payloads[chunk] = dumps((weight, {**others, **outputs}))
    return [payloads[chunk] for chunk in range(evaluator.num_chunks)]
