"""Writes results into the performance page, between the lines `<!-- report: NAME -->` and `<!-- end -->`."""

import re

from . import ROOT, ReportError
from .charts import CHARTS
from .results import Result
from .tables import format_header, format_row

PAGE = ROOT / "docs/reference/performance.md"
IMAGES = ROOT / "docs/images"
BLOCK = re.compile(r"(<!-- report: ([\w-]+) -->)(.*?)(<!-- end -->)", re.DOTALL)
# The block that describes the machine. Every other block is named after a section.
SETUP = "setup"


def section_names() -> list[str]:
    """Return the sections that the page shows."""
    return [block[2] for block in BLOCK.finditer(PAGE.read_text()) if block[2] != SETUP]


def write(results: dict[str, Result]) -> None:
    """Replace the page's tables and charts. All results must be from one build and machine."""
    names = section_names()
    if missing := [name for name in names if name not in results]:
        raise ReportError(f"{PAGE.name} needs results of: {' '.join(missing)}")
    if others := [name for name in names if results[name].setup != results[names[0]].setup]:
        raise ReportError(f"not from the build and machine of {names[0]}: {' '.join(others)}; run the whole report")
    blocks = {name: f"{results[name].figures}\n\nSection `{name}`: `{results[name].command}`" for name in names}
    blocks[SETUP] = _format_setup([results[name] for name in names])
    tables = {name: results[name].figures for name in names}
    files = {IMAGES / chart.file_name: chart.draw(tables) for chart in CHARTS}
    files[PAGE] = BLOCK.sub(lambda block: f"{block[1]}\n\n{blocks[block[2]]}\n\n{block[4]}", PAGE.read_text())
    for path, text in files.items():
        path.write_text(text)


def _format_setup(results: list[Result]) -> str:
    peers = dict.fromkeys(f"{name} {version}" for result in results for name, version in result.peers.items())
    minutes = sum(result.duration_s for result in results) / 60
    rows = results[0].setup | {"other software": ", ".join(peers), "time for all sections": f"{minutes:.0f} minutes"}
    return "\n".join([format_header("setup", "value"), *(format_row(*row) for row in rows.items())])
