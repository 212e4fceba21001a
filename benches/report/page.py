"""Writes results into the pages, between the lines `<!-- report: NAME -->` and `<!-- end -->`."""

import re
from pathlib import Path

from . import ROOT, ReportError
from .charts import CHARTS
from .results import Result
from .tables import format_header, format_row

# Each page, with its charts.
PAGES = {
    ROOT / "docs/reference/performance.md": CHARTS,
    ROOT / "docs/reference/large-jobs.md": (),
    ROOT / "docs/reference/replica-groups.md": (),
    ROOT / "docs/reference/frameworks.md": (),
}
IMAGES = ROOT / "docs/images"
BLOCK = re.compile(r"(<!-- report: ([\w-]+) -->).*?(<!-- end -->)", re.DOTALL)
# The block that describes the machine. Every other block is named after a section.
SETUP = "setup"


def section_names(page: Path) -> list[str]:
    """Return the sections that a page shows."""
    return [block[2] for block in BLOCK.finditer(page.read_text()) if block[2] != SETUP]


def write(page: Path, results: dict[str, Result]) -> None:
    """Replace a page's tables and charts. Nothing is written unless all results are from one build and machine."""
    names = section_names(page)
    if missing := [name for name in names if name not in results]:
        raise ReportError(f"{page.name} needs results of: {' '.join(missing)}")
    if different := [name for name in names if results[name].setup != results[names[0]].setup]:
        raise ReportError(f"measured with another build or machine than {names[0]}: {' '.join(different)}")
    blocks = {name: f"{results[name].figures}\n\nSection `{name}`: `{results[name].command}`" for name in names}
    blocks[SETUP] = _format_setup([results[name] for name in names])
    tables = {name: results[name].figures for name in names}
    files = {IMAGES / chart.file_name: chart.draw(tables) for chart in PAGES[page]}
    files[page] = BLOCK.sub(lambda block: f"{block[1]}\n\n{blocks[block[2]]}\n\n{block[3]}", page.read_text())
    for path, text in files.items():
        path.write_text(text)


def _format_setup(results: list[Result]) -> str:
    peers = dict.fromkeys(f"{name} {version}" for result in results for name, version in result.peers.items())
    minutes = sum(result.duration_s for result in results) / 60
    rows = results[0].setup | {"other software": ", ".join(peers), "time for all sections": f"{minutes:.0f} minutes"}
    return "\n".join([format_header("setup", "value"), *(format_row(*row) for row in rows.items())])
