"""A framework is known by its distribution, and a process that remembers its rank does not take over as the first."""

import sys
from functools import partial
from types import ModuleType

import pytest
from muster import _origin as origin
from muster._host import kept_rank


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (["site-packages/datasets/__init__.py", "site-packages/datasets-4.0.dist-info/RECORD"], origin.FRAMEWORK),
        (["src/datasets/__init__.py", "src/datasets.egg-info/PKG-INFO"], origin.FRAMEWORK),
        (["datasets/src/datasets/__init__.py", "datasets/pyproject.toml"], origin.FRAMEWORK),
        (["site-packages/datasets/__init__.py", "site-packages/lab-1.0.dist-info/RECORD"], origin.LIBRARY),
        (["lab/datasets/__init__.py", "lab/pyproject.toml"], origin.USER),
        (["datasets/datasets.py", "datasets/pyproject.toml"], origin.USER),
    ],
)
def test_name_alone_does_not_make_a_framework(tmp_path, monkeypatch, files, expected):
    for path in (tmp_path / name for name in files):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f'name = "{path.parent.name}"')
    module = ModuleType("datasets")
    module.__file__ = str(tmp_path / files[0])
    monkeypatch.setitem(sys.modules, "datasets", module)
    assert origin.of_module("datasets.features") == expected


def test_python_muster_and_the_script_are_told_apart():
    modules = ("json", "sys", "muster._run", "torch.nn", "pytest", __name__)
    expected = [origin.PYTHON, origin.PYTHON, origin.MUSTER, origin.FRAMEWORK, origin.LIBRARY, origin.USER]
    assert list(map(origin.of_module, modules)) == expected


@pytest.mark.parametrize(
    ("code", "is_kept"),
    [
        ("is_main = is_first()", True),
        ("log = print if is_first() else None", True),
        ("if is_first():\n    log = print", True),
        ("def is_main():\n    return is_first()\nis_main()", True),
        ("if is_first():\n    print('starting')", False),
        ("ask = is_first\ntrainer = [ask()]", False),
    ],
)
def test_role_counts_as_kept_if_it_decides_a_variable(tmp_path, monkeypatch, code, is_kept):
    monkeypatch.setattr(kept_rank, "_is_setting_up", True)
    monkeypatch.setattr(kept_rank, "_is_kept", False)
    (tmp_path / "train.py").write_text(code)
    names = {"__name__": "__main__", "is_first": partial(kept_rank.note_answer, False)}
    exec(compile(code, str(tmp_path / "train.py"), "exec"), names)
    assert kept_rank.end_set_up() == is_kept
