"""A pytest plugin that writes the collected tests to a JSON file."""

import json
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--listing", type=Path)


def pytest_collection_finish(session: pytest.Session) -> None:
    tests = []
    for item in session.items:
        assert isinstance(item, pytest.Function)
        # An inherited test is listed under the file and the class that define it.
        test = {
            "file": item.location[0],
            "name": item.function.__qualname__,
            "is_full": item.get_closest_marker("full") is not None,
        }
        tests.append(test)
    session.config.getoption("listing").write_text(json.dumps(tests))
