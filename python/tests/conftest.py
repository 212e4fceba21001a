"""Hooks for the tests of the Python package."""

import gc
import os
import sys
from importlib import import_module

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


@pytest.fixture(autouse=True, scope="module")
def frozen_heap():
    """Do the same with what the previous test files have imported or left behind."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def default_seed():
    """Start each test with the seed of a new process, because a run's sample order follows the last one."""
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(0)


@pytest.fixture(scope="session")
def standin_rules(tmp_path_factory):
    """Return the rules of the GPU stand-in, if a test module uses it. Its logs then outlive each machine's folder."""
    if "gpu_standin" not in sys.modules:
        return None
    os.environ["STANDIN_LOGS"] = str(tmp_path_factory.mktemp("standin-logs"))
    return import_module("gpu_standin.rules")


@pytest.fixture(autouse=True)
def check_standin_rules(standin_rules):
    """Fail a test that leaves a race, a cycle of NCCL launches or a second CUDA context, in any process."""
    yield
    if standin_rules and (violations := standin_rules.take_violations()):
        pytest.fail("\n".join(["the test broke the rules of the GPU stand-in:", *violations]), pytrace=False)
