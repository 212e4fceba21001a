"""Runs the benchmarks, and writes the tables and charts of docs/reference/performance.md."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


class ReportError(Exception):
    """A problem that is reported without a traceback."""
