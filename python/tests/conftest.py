"""Hooks for the tests of the Python package."""

import gc

import pytest
from launcher import MUSTER


def pytest_configure(config):
    if not MUSTER and not config.option.collectonly:
        raise pytest.UsageError("MUSTER does not name a binary; run these tests with `sh scripts/test.sh SUITE`")


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exclude the imported modules from garbage collection, and from each run's search for schedulers."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()
