"""Finds ``Step.counts`` if the previous step has not announced them, as at the start of a job or an epoch.

Each group counts only the shards that are assigned to it, and reports them as computed. The command to reduce then
carries the counts of all groups. It leaves no mean, so the rank asks for the same shards again.
"""

from collections.abc import Iterable, Sequence
from typing import Any

from muster._data.stream_source import StreamSource


class CountingRound:
    """The shards that this member has counted in place of computing them."""

    def __init__(self) -> None:
        self.shards: list[int] = []
        # The number and the counts of each slice.
        self.reports: list[tuple[int, dict[str, Any]]] = []

    def count(self, source: StreamSource, shards: Iterable[int], slices: Iterable[int]) -> None:
        """Count this member's ``slices`` of its group's ``shards``."""
        self.shards = sorted({*self.shards, *shards})
        self.reports += [(number, source.count(number)) for number in slices]

    def clear(self) -> None:
        self.shards = []
        self.reports = []


def is_count(report: Sequence[Any]) -> bool:
    """Return whether a member's report is one of ``CountingRound``. A ``SliceReport`` is longer."""
    return len(report) == 2


def finish_round(source: StreamSource, reports: Iterable[Any]) -> None:
    """Give a source the counts among all members' reports."""
    by_slice = dict(filter(is_count, reports))
    if len(by_slice) == source.num_shards:
        source.set_counts(by_slice[number] for number in range(source.num_shards))
    else:
        # A group has joined, or has missed the end of an earlier round. All must count again.
        source.counts = None
