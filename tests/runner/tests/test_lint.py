"""Tests that no file escapes the linters."""

import pytest

from tests.runner import lint, sources
from tests.runner.system import Failure


def test_excluded_folder_covers_its_subfolders_only():
    assert lint.select(["a/b.py", "a/b/c.py", "ab.py", "b/a/c.py"], ["a/*"]) == ["ab.py", "b/a/c.py"]


def test_exclusion_that_matches_no_file_fails():
    with pytest.raises(Failure, match=r"moved\.py matches no file"):
        lint.select(["kept.py"], ["kept.py", "moved.py"])


@pytest.mark.parametrize("file", ["new/new.py", "benches/peers/new.py", "tests/runner/new.py"])
def test_new_source_file_is_type_checked(file):
    assert file in lint.select([*sources.files("*.py"), file], lint.MYPY_EXCLUSIONS)


def test_modules_with_the_same_name_are_checked_separately():
    files = ["a/sitecustomize.py", "a/one.py", "b/sitecustomize.py", "b/two.py"]
    assert lint.mypy_runs(files) == [["a/one.py", "b/two.py"], ["a/sitecustomize.py"], ["b/sitecustomize.py"]]


@pytest.mark.parametrize(
    ("name", "contents", "is_script"),
    [
        ("library.sh", b"", True),
        ("run", b"#!/bin/sh\n", True),
        ("run", b"#!/usr/bin/env bash\n", True),
        ("run", b"#!/usr/bin/env python3\nimport sh\n", False),
        ("data", b"\xff\x00", False),
    ],
)
def test_shell_script_is_recognized_by_its_suffix_or_first_line(tmp_path, name, contents, is_script):
    (tmp_path / name).write_bytes(contents)
    assert lint.is_shell_script(tmp_path / name) == is_script
