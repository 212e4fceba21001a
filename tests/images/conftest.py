"""The fixtures of the tests of container images."""

import os
import re
import tempfile
from pathlib import Path

import pytest
from machine import Machine


@pytest.fixture(scope="session")
def shared_machine():
    if os.geteuid() != 0:
        pytest.skip("needs root")
    # Containers see all of /tmp, which would hide a missing mount.
    with tempfile.TemporaryDirectory(dir="/srv") as root:
        machine = Machine(Path(root))
        try:
            machine.start()
            yield machine
        finally:
            machine.stop()


@pytest.fixture
def machine(shared_machine, request):
    shared_machine.project = shared_machine.create_folder(re.sub(r"\W", "-", request.node.name))
    return shared_machine
