"""Settings for pytest, which runs these unittest tests in parallel."""

import gc
import os

# These suites need other packages, and have their own scripts.
collect_ignore = ["adapters", "debugging", "devices", "groups"]


def pytest_collection_finish():
    """Exclude the imported modules from garbage collection, and from each run's search for schedulers."""
    gc.freeze()


def pytest_terminal_summary(terminalreporter):
    """Add the skipped tests to the list that CI prints at its end."""
    with open(os.environ.get("SKIPPED_SUITES", os.devnull), "a") as notices:
        for report in terminalreporter.stats.get("skipped", []):
            _, _, reason = report.longrepr
            print(f"SKIPPED: tests in python/{report.fspath}: {reason.removeprefix('Skipped: ')}", file=notices)
