"""Runs the benchmarks, and writes the tables and charts of docs/reference/performance.md."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


class ReportError(Exception):
    """A problem that is reported without a traceback."""


def run_main(main: Callable[[], None]) -> None:
    """Run a program, and exit without a traceback after an expected error or Ctrl-C."""
    try:
        main()
    except (ReportError, OSError, subprocess.CalledProcessError) as problem:
        sys.exit(f"error: {problem}")
    except KeyboardInterrupt:
        sys.exit(130)
