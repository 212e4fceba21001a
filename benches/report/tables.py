"""Markdown tables, the format in which benchmarks print their results."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median

from . import ReportError


@dataclass(frozen=True)
class Spread:
    """The median and the range of a figure over several rounds."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Iterable[float]) -> "Spread":
        ordered = sorted(values)
        return cls(median(ordered), ordered[0], ordered[-1])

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
