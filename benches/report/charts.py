"""Draws speedups as SVG bar charts.

The axis is logarithmic and centred on 1, so that half the speed gets as long a bar as twice the speed. A chart is as
narrow as a phone, and has its own background, so that it is readable on light and dark pages.
"""

import math
from dataclasses import dataclass
from html import escape

from .tables import Spread, parse_rows

WIDTH = 420
MARGIN = 12
ROW_HEIGHT = 20
CENTRE = 252
HALF_AXIS = 112
INK = "#1f2328"
GRID = "#d0d7de"
FASTER = "#4a9fe0"
SLOWER = "#ee8133"
UNCLEAR = "#b4bbc3"


@dataclass(frozen=True)
class Group:
    """The bars for a section's `speedup` column. ``heading`` and ``label`` are formatted with each row's cells."""

    section: str
    heading: str
    label: str


@dataclass(frozen=True)
class Chart:
    """A chart of every row of some sections."""

    file_name: str
    title: str
    groups: tuple[Group, ...]

    def draw(self, tables: dict[str, str]) -> str:
        """Return the SVG, given each section's table."""
        bars: dict[str, dict[str, Spread]] = {}
        for group in self.groups:
            for row in parse_rows(tables[group.section]):
                speedups = bars.setdefault(group.heading.format_map(row), {})
                speedups[group.label.format_map(row)] = Spread.parse(row["speedup"])
        return _draw(self.title, bars)


CHARTS = (
    Chart(
        "speed-training.svg",
        "Training speed relative to PyTorch DDP, on CPUs",
        (
            Group(
                "finetuning-speed", "Fine-tuning distilgpt2, 2 ranks with 2 or 4 shards", "{API}, {method}, {shards}"
            ),
            Group("small-models", "Small PyTorch models with muster.Run, 2 ranks", "{model}"),
            Group("built-in-models", "Built-in models", "{model}, {ranks}-rank"),
        ),
    ),
    Chart(
        "speed-all-reduce.svg",
        "All-reduce speed relative to Open MPI",
        (Group("all-reduce", "{ranks} ranks, {link}", "{KiB} KiB"),),
    ),
)


def _draw(title: str, bars: dict[str, dict[str, Spread]]) -> str:
    extreme = max(max(bar.high, 1 / bar.low) for group in bars.values() for bar in group.values())
    num_doublings = max(1, math.ceil(math.log2(extreme)))
    scale = HALF_AXIS / num_doublings
    ticks = {power: CENTRE + scale * power for power in range(-num_doublings, num_doublings + 1)}
    y = MARGIN + ROW_HEIGHT // 2
    shapes = [_text(MARGIN, y, title, weight="bold")]
    y += ROW_HEIGHT + MARGIN // 2
    shapes += [_text(CENTRE - MARGIN, y, "← Muster slower", anchor="end"), _text(CENTRE + MARGIN, y, "Muster faster →")]
    for heading, group in bars.items():
        y += ROW_HEIGHT + MARGIN // 2
        shapes.append(_text(MARGIN, y, heading, weight="bold"))
        height = ROW_HEIGHT * len(group)
        middle = y + (ROW_HEIGHT + height) / 2
        shapes += [_bar(x - 0.5, x + 0.5, middle, height, GRID if power else INK) for power, x in ticks.items()]
        for label, speedup in group.items():
            y += ROW_HEIGHT
            shapes += _row(y, label, speedup, scale)
    y += ROW_HEIGHT
    for power, x in ticks.items():
        shapes.append(_text(x, y, f"1/{2**-power}" if power < 0 else str(2**power), anchor="middle"))
    y += ROW_HEIGHT + MARGIN // 2
    shapes.append(_text(MARGIN, y, "Line: the interval in the table. Grey: it includes 1."))
    height = y + ROW_HEIGHT
    head = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
        f' font-family="Helvetica, Arial, sans-serif" font-size="13" fill="{INK}" role="img">',
        f"<title>{escape(title)}</title>",
        f'<rect width="{WIDTH}" height="{height}" rx="6" fill="white" stroke="{GRID}"/>',
    ]
    return "\n".join([*head, *shapes, "</svg>\n"])


def _row(y: float, label: str, speedup: Spread, scale: float) -> list[str]:
    median, low, high = (CENTRE + scale * math.log2(value) for value in (speedup.median, speedup.low, speedup.high))
    colour = UNCLEAR
    if speedup.low > 1:
        colour = FASTER
    elif speedup.high < 1:
        colour = SLOWER
    return [
        _text(2 * MARGIN, y, label),
        _bar(CENTRE, median, y, height=14, colour=colour),
        _bar(low, high, y, height=1.5, colour=INK),
        _text(WIDTH - MARGIN, y, f"{speedup.median:.2f}", anchor="end"),
    ]


def _bar(start: float, end: float, y: float, height: float, colour: str) -> str:
    return f'<path d="M{start:.1f} {y}H{end:.1f}" stroke="{colour}" stroke-width="{height}"/>'


def _text(x: float, y: float, text: str, anchor: str = "start", weight: str = "normal") -> str:
    return f'<text x="{x:.0f}" y="{y}" dy="0.35em" text-anchor="{anchor}" font-weight="{weight}">{escape(text)}</text>'
