"""Measure Muster, and write the tables and charts of docs/reference/performance.md.

python -m benches.report               run every section of the page, then write the page
python -m benches.report SECTION...    run only these sections, and print their figures
python -m benches.report --write       write the page from the stored results

Run it from the repository's root, on an idle machine.
"""

import argparse
import os
import subprocess
from pathlib import Path

from . import ROOT, ReportError, page, results, run_main
from .sections import SECTIONS, Section

TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")


def main() -> None:
    sections = {section.name: section for section in SECTIONS}
    parser = argparse.ArgumentParser(
        prog="python -m benches.report", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="SECTION", help=", ".join(sections))
    parser.add_argument("--binaries", type=Path, help="a folder with muster and muster-bench; default: build them")
    parser.add_argument("--results", type=Path, default=TARGET / "report", help="default: target/report")
    parser.add_argument("--write", action="store_true", help="write the page from the stored results")
    options = parser.parse_args()
    if unknown := [name for name in options.names if name not in sections]:
        parser.error(f"unknown section {unknown[0]}; expected one of: {', '.join(sections)}")
    if not options.names and not options.write:
        shown = page.section_names()
        options.names = [name for name in sections if name in shown]
        options.write = True
    if options.names:
        binaries = options.binaries or build()
        measure_all([sections[name] for name in options.names], binaries.resolve(), options.results)
    if options.write:
        page.write(results.load(options.results))
        print(f"Wrote {page.PAGE}. Check its text and README.md against the new figures.")


def build() -> Path:
    """Build the fully optimized binaries, and return their folder."""
    subprocess.run(["cargo", "build", "--profile=dist", "-p", "muster", "-p", "muster-bench"], cwd=ROOT, check=True)
    return TARGET / "dist"


def measure_all(sections: list[Section], binaries: Path, folder: Path) -> None:
    """Run every section, and fail at the end if any of them failed."""
    folder.mkdir(parents=True, exist_ok=True)
    failures = []
    for section in sections:
        print(f"{section.name}: {section.command}", flush=True)
        try:
            result = results.measure(section, binaries, folder)
        except ReportError as error:
            failures.append(f"{section.name}: {error}")
            print(f"failed: {error}\n", flush=True)
        else:
            print(f"{result.figures}\ntook {result.duration_s:.0f} s\n", flush=True)
    if failures:
        raise ReportError("\n  ".join(["some sections failed:", *failures]))


if __name__ == "__main__":
    run_main(main)
