"""Tests of the selection behind ``--changed``."""

import re
from fnmatch import fnmatchcase

import pytest

from tests.runner import changes, sources, system
from tests.runner.catalog import SUITES
from tests.runner.system import ROOT, Failure


@pytest.mark.parametrize("file", ["new/file.rs", "Cargo.lock", "cluster/planner/Cargo.toml", "cluster/src/state.rs"])
def test_unknown_or_shared_file_selects_everything(file):
    selection = changes.select(["README.md", file, "python/muster/trl/__init__.py"])
    assert {"rust", "python", "adapters", "dashboard"} <= selection.keys()
    assert not any(selection.values())


def test_selections_of_several_files_are_combined():
    planner = changes.select(["cluster/planner/src/pass.rs"])
    adapter = changes.select(["python/muster/trl/__init__.py"])
    assert "adapters" not in planner
    assert adapter["adapters"] == []
    both = changes.select(["cluster/planner/src/pass.rs", "python/muster/trl/__init__.py"])
    assert both == adapter | {"rust": planner["rust"]}


@pytest.mark.parametrize("pattern", changes.RULES)
def test_rule_names_existing_files_and_tests(pattern, all_files):
    assert any(fnmatchcase(file, pattern) for file in all_files)
    for part in changes.RULES[pattern]:
        assert part.suite in SUITES
        if part.suite != "rust":
            assert part.argument is None or part.argument in all_files
        elif modules := re.search(r"test\(/\^\((.*)\)::/\)", part.argument or ""):
            for module in modules[1].split("|"):
                assert f"tests/e2e/{module.replace('::', '/')}.rs" in all_files


def test_adapter_selects_every_test_file_that_imports_a_framework():
    selection = changes.select(["python/muster/lightning/__init__.py"])
    imports = re.compile(r"(from|import) (muster\.)?(accelerate|lightning|transformers|trl)\b")
    for name in ("python", "groups", "devices", "debugging"):
        paths = list((ROOT / SUITES[name].folder).glob("test_*.py"))
        assert paths
        for path in paths:
            if selection[name] and imports.search(path.read_text()):
                assert str(path.relative_to(ROOT)) in selection[name]


@pytest.mark.parametrize("folder", ["python/muster/_adapt", "python/muster/_groups", "python/tests/titan"])
def test_code_that_torchtitan_uses_selects_its_suite(folder):
    assert changes.select([f"{folder}/file.py"])["torchtitan"] == []


@pytest.fixture(scope="module")
def all_files():
    return sources.files()


def test_committed_moved_deleted_and_untracked_files_have_changed(tmp_path, monkeypatch):
    monkeypatch.setattr(system, "ROOT", tmp_path)
    script = """
        commit() { git add .; git -c user.name=a -c user.email=a@example.com commit -q --no-gpg-sign -m a; }
        git init -q
        for name in same moved deleted edited; do echo $name >$name; done
        echo ignored >.gitignore
        commit
        mv moved renamed
        commit
        rm deleted
        echo more | tee edited ignored 'new é'
    """
    system.output("sh", "-ec", script)
    assert changes.changed_files(changes.default_commit()) == ["deleted", "edited", "new é"]
    system.output("git", "update-ref", "refs/remotes/origin/main", "HEAD~1")
    assert changes.changed_files(changes.default_commit()) == ["deleted", "edited", "moved", "new é", "renamed"]
    with pytest.raises(Failure, match="cannot compare with 'mian'"):
        changes.changed_files("mian")
