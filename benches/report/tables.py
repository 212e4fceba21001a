"""Markdown tables, the format in which benchmarks print their results."""

import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import NormalDist, fmean, median, stdev

from . import ReportError

# The number of pairs that a confidence interval needs.
MIN_PAIRS = 5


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
        ratio = fmean(first) / fmean(second)
        residuals = [left - ratio * right for left, right in zip(first, second, strict=True)]
        margin = _margin_of_mean(residuals) / fmean(second)
        return cls(ratio, ratio - margin, ratio + margin)

    @classmethod
    def of_difference(cls, first: Sequence[float], second: Sequence[float]) -> "Spread":
        """Return the difference of the means of paired measurements, with its 95 % confidence interval."""
        differences = [left - right for left, right in zip(first, second, strict=True)]
        mean = fmean(differences)
        margin = _margin_of_mean(differences)
        return cls(mean, mean - margin, mean + margin)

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


def _margin_of_mean(values: Sequence[float]) -> float:
    """Return half the width of the 95 % confidence interval of a mean, by Student's t-distribution."""
    if len(values) < MIN_PAIRS:
        raise ReportError(f"a confidence interval needs {MIN_PAIRS} steps or rounds, got {len(values)}")
    normal = NormalDist().inv_cdf(0.975)
    degrees = len(values) - 1
    # Abramowitz and Stegun, 26.7.5. The error is below 2 %.
    quantile = normal + (normal**3 + normal) / (4 * degrees)
    quantile += (5 * normal**5 + 16 * normal**3 + 3 * normal) / (96 * degrees**2)
    return quantile * stdev(values) / math.sqrt(len(values))
