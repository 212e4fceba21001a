"""Markdown tables, the format in which benchmarks print their results."""

import random
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from statistics import fmean, median, quantiles

from . import ReportError

NUM_RESAMPLES = 2000


@dataclass(frozen=True)
class Spread:
    """The median and the range of a figure over several rounds, or an estimate and its confidence interval."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Iterable[float]) -> "Spread":
        ordered = sorted(values)
        return cls(median(ordered), ordered[0], ordered[-1])

    @classmethod
    def of_ratio(cls, first: Sequence[float], second: Sequence[float]) -> "Spread":
        """Return the ratio of the means of paired measurements, with its 95 % confidence interval."""
        return cls._bootstrap(first, second, lambda left, right: left / right)

    @classmethod
    def of_difference(cls, first: Sequence[float], second: Sequence[float]) -> "Spread":
        """Return the difference of the means of paired measurements, with its 95 % confidence interval."""
        return cls._bootstrap(first, second, lambda left, right: left - right)

    @classmethod
    def _bootstrap(
        cls, first: Sequence[float], second: Sequence[float], compare: Callable[[float, float], float]
    ) -> "Spread":
        def estimate(sample: list[tuple[float, float]]) -> float:
            return compare(fmean(left for left, _ in sample), fmean(right for _, right in sample))

        pairs = list(zip(first, second, strict=True))
        generator = random.Random(0)
        estimates = [estimate(generator.choices(pairs, k=len(pairs))) for _ in range(NUM_RESAMPLES)]
        low, *_, high = quantiles(estimates, n=40)
        return cls(estimate(pairs), low, high)

    @classmethod
    def parse(cls, cell: str) -> "Spread":
        found = re.fullmatch(r"([\d.]+)(?: \(([\d.]+) to ([\d.]+)\))?", cell)
        if found is None:
            raise ReportError(f"expected a median and its range, got {cell!r}")
        return cls(*map(float, found.groups(default=found[1])))

    def __str__(self) -> str:
        if self.low == self.high:
            return f"{self.median:.2f}"
        return f"{self.median:.2f} ({self.low:.2f} to {self.high:.2f})"


def format_row(*cells: object) -> str:
    return f"| {' | '.join(map(str, cells))} |"


def format_header(*names: str) -> str:
    return format_row(*names) + "\n" + "|---" * len(names) + "|"


def extract_figures(output: str) -> str:
    """Return the tables in a benchmark's output without emphasis, or the whole output if it has no table."""
    tables = re.findall(r"^\|.*(?:\n\|.*)+", output, flags=re.MULTILINE)
    return "\n\n".join(tables).replace("**", "") or output.strip()


def parse_rows(table: str) -> list[dict[str, str]]:
    """Return the cells of each row by the names of their columns."""
    names, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
    return [dict(zip(names, row, strict=True)) for row in rows]
