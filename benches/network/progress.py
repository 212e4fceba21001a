"""The useful samples of a job over time."""

import json
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from benches.report import ReportError

from .failing_job import WORKLOAD, Update


class Window(NamedTuple):
    """A job's work between two of its steps."""

    seconds: float
    num_useful: int
    # The samples by which steps were smaller than the global batch.
    num_skipped: int
    # The samples of steps that had been applied before.
    num_repeated: int

    @property
    def samples_per_s(self) -> float:
        return self.num_useful / self.seconds


class Curve(NamedTuple):
    """A job's useful steps and its failures, with times from the start of the measurement."""

    system: str
    num_shards: int
    times_s: list[float]
    num_samples: list[int]
    kills_s: list[float]
    outages_s: list[float]

    @classmethod
    def read_all(cls, path: Path) -> list["Curve"]:
        return [cls(**json.loads(line)) for line in path.read_text().splitlines()]

    def append_to(self, path: Path) -> None:
        with path.open("a") as file:
            print(json.dumps(self._asdict()), file=file)


class Progress:
    """A step is useful when any machine applies it for the first time."""

    def __init__(self, updates: Iterable[Update]) -> None:
        self.useful: list[Update] = []
        self._repeated: list[Update] = []
        by_host: Counter[tuple[int, int]] = Counter()
        by_step: Counter[int] = Counter()
        for update in updates:
            by_host[update.host, update.step] += 1
            if by_host[update.host, update.step] > by_step[update.step]:
                by_step[update.step] += 1
                is_new = not self.useful or update.step > self.useful[-1].step
                (self.useful if is_new else self._repeated).append(update)

    def window(self, start_s: float, end_s: float) -> Window:
        """Return the work from the last step before one time to the last step before another."""
        times = [update.time_s for update in self.useful]
        first, *steps = self.useful[bisect_right(times, start_s) - 1 : bisect_right(times, end_s)]
        if not steps:
            raise ReportError(f"a job made no progress in {end_s - start_s:.0f} s")
        last = steps[-1]
        num_skipped = sum(WORKLOAD.batch_size - update.num_samples for update in steps)
        num_useful = (last.step - first.step) * WORKLOAD.batch_size - num_skipped
        repeated = (it.num_samples for it in self._repeated if first.time_s < it.time_s <= last.time_s)
        return Window(last.time_s - first.time_s, num_useful, num_skipped, sum(repeated))
