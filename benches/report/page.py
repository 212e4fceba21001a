"""Writes results into the pages, between the lines `<!-- report: NAME -->` and `<!-- end -->`."""

import re
from pathlib import Path

from . import ROOT, ReportError
from .charts import CHARTS
from .results import Result
from .tables import extract_figures, format_header, format_row

# Each page, with its charts.
PAGES = {
    ROOT / "docs/reference/performance.md": CHARTS,
    ROOT / "docs/reference/large-jobs.md": (),
    ROOT / "docs/reference/replica-groups.md": (),
    ROOT / "docs/reference/frameworks.md": (),
}
IMAGES = ROOT / "docs/images"
BLOCK = re.compile(r"(<!-- report: ([\w-]+) -->)(.*?)(<!-- end -->)", re.DOTALL)
# The block that describes the machine. Every other block is named after a section.
SETUP = "setup"


def section_names(page: Path) -> list[str]:
    """Return the sections that a page shows."""
    return [block[2] for block in BLOCK.finditer(page.read_text()) if block[2] != SETUP]


def write(page: Path, results: dict[str, Result]) -> None:
    """Replace a page's tables that have results, and its charts.

    The setup is replaced if all tables have results from one build and machine. Otherwise, new tables name their own.
    """
    names = section_names(page)
    measured = {name: results[name] for name in names if name in results}
    is_uniform = len(measured) == len(names) and all(
        each.setup == results[names[0]].setup for each in measured.values()
    )
    blocks = {block[2]: block[3].strip() for block in BLOCK.finditer(page.read_text())}
    for name, result in measured.items():
        blocks[name] = f"{result.figures}\n\nSection `{name}`: `{result.command}`"
        if not is_uniform:
            software = [result.setup["build"], *(f"{peer} {version}" for peer, version in result.peers.items())]
            blocks[name] += f", with {', '.join(software)} on {result.setup['CPU']}"
    if is_uniform:
        blocks[SETUP] = _format_setup(list(measured.values()))
    if empty := [name for name, text in blocks.items() if not text]:
        raise ReportError(f"{page.name} needs results of: {' '.join(empty)}")
    tables = {name: extract_figures(text) for name, text in blocks.items()}
    files = {IMAGES / chart.file_name: chart.draw(tables) for chart in PAGES[page]}
    files[page] = BLOCK.sub(lambda block: f"{block[1]}\n\n{blocks[block[2]]}\n\n{block[4]}", page.read_text())
    for path, text in files.items():
        path.write_text(text)


def _format_setup(results: list[Result]) -> str:
    peers = dict.fromkeys(f"{name} {version}" for result in results for name, version in result.peers.items())
    minutes = sum(result.duration_s for result in results) / 60
    rows = results[0].setup | {"other software": ", ".join(peers), "time for all sections": f"{minutes:.0f} minutes"}
    return "\n".join([format_header("setup", "value"), *(format_row(*row) for row in rows.items())])
