"""Hooks for the tests of the Python package."""

import gc
import sys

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


@pytest.fixture(autouse=True)
def default_seed():
    """Start each test with the seed of a new process, because a run's sample order follows the last one."""
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(0)
