"""Tests that the runner notices skipped and forgotten tests, and bad command lines."""

import re
import subprocess
import sys

import pytest

from tests.runner import environments, inventory, reports, sources, suite, tiers
from tests.runner.catalog import SUITES
from tests.runner.python import PythonSuite, selects_files
from tests.runner.sources import Definition
from tests.runner.suite import Options, Tier, Versions
from tests.runner.system import ROOT, Failure, installation

STRICT = Options(Tier.CI, Versions.NEWEST, allows_skips=False, arguments=[])
LENIENT = Options(Tier.CI, Versions.NEWEST, allows_skips=True, arguments=[])

SKIPS = {
    "module": "raise unittest.SkipTest('no tool')",
    "class": "@unittest.skip('no tool')\nclass A(unittest.TestCase):\n def test_a(self): pass",
    "subtest": "class A(unittest.TestCase):\n def test_a(self):\n  with self.subTest(): self.skipTest('no tool')",
}


@pytest.fixture
def expected_skips(tmp_path, monkeypatch):
    path = tmp_path / "skips.toml"
    path.touch()
    monkeypatch.setattr(reports, "EXPECTED_SKIPS", path)
    return path


@pytest.mark.parametrize("kind", SKIPS)
def test_skip_fails_unless_its_environment_test_and_reason_are_expected(kind, tmp_path, expected_skips):
    (tmp_path / "test_some.py").write_text(f"import unittest\n{SKIPS[kind]}\n")
    subprocess.run([sys.executable, "-m", "pytest", "--disable-plugin-autoload", "--junit-xml=report"], cwd=tmp_path)
    report = tmp_path / "report"
    for entry in ["", "old.test_some = 'no tool'", "new.test_other = 'no tool'", "new.test_some = 'no root'"]:
        expected_skips.write_text(entry)
        with pytest.raises(Failure, match="unexpected skips: 1"):
            reports.check(report, "new", STRICT)
    reports.check(report, "new", LENIENT)
    expected_skips.write_text("new.test_some = 'no tool'")
    reports.check(report, "new", STRICT)


def test_each_notice_of_a_rust_test_is_a_skip(tmp_path, expected_skips):
    report = tmp_path / "report"
    report.write_text("<testcase name='a'><system-err>SKIPPED: no GPU\nSKIPPED: no cgroup</system-err></testcase>")
    expected_skips.write_text("rust.a = 'no GPU'")
    with pytest.raises(Failure, match="unexpected skips: 1"):
        reports.check(report, "rust", STRICT)


def test_shadowed_and_uncollected_python_tests_are_left_out():
    source = "class A:\n def test_a(self): ...\n def test_a(self): ...\nclass B:\n def test_b(self): ..."
    definitions = [Definition("a.py", name) for name in sources.names_in("a.py", source)]
    # A subclass runs the same definition again.
    listed = [suite.Test("a.py", "A.test_a", Tier.CI), suite.Test("a.py", "A.test_a", Tier.FULL)]
    assert [test.name for test in inventory.left_out(definitions, listed)] == ["A.test_a", "B.test_b"]


def test_rust_test_is_not_covered_by_a_namesake():
    source = '#[tokio::test(start_paused = true)]\n#[ignore = "slow"]\nasync fn works() {}\nfn other() {}'
    files = ["worker/src/a.rs", "worker/src/undeclared.rs", "workers/src/a.rs"]
    definitions = [Definition(file, name) for file in files for name in sources.names_in(file, source)]
    listed = [suite.Test("worker", "a::tests::works", Tier.FULL)]
    assert [test.file for test in inventory.left_out(definitions, listed)] == files[1:]


def test_required_test_must_exist_and_run_in_ci():
    listed = [suite.Test("python/tests/a.py", "quick", Tier.CI), suite.Test("python/tests/a.py", "slow", Tier.FULL)]
    required = {"replay": "a.py quick", "fork": "a.py slow", "diff": "a.py renamed"}
    assert inventory.uncovered(required, listed) == ["fork", "diff"]


def test_interrupted_or_outdated_installation_is_repeated(tmp_path):
    folder = tmp_path / "some-tool"
    with pytest.raises(KeyboardInterrupt), installation(folder, "1"):
        folder.mkdir()
        raise KeyboardInterrupt
    installed = []
    for version in ["1", "1", "2"]:
        with installation(folder, version) as is_needed:
            if is_needed:
                folder.mkdir()
                installed.append(version)
    assert installed == ["1", "2"]


def test_versions_that_the_manual_promises_are_pinned():
    manual = (ROOT / "docs/reference/frameworks.md").read_text()
    pinned = "".join(environment.requirements() for environment in environments.PINNED)
    for title in ["PyTorch", "Accelerate", "Transformers", "TRL", "Sentence Transformers", "Lightning"]:
        package = title.lower().removeprefix("py").replace(" ", "-")
        oldest, newest = re.search(rf"^\| \[{title}.*\| ([\d.]+).* and ([\d.]+) \|$", manual, re.MULTILINE).groups()
        assert f"\n{package}=={oldest}." in pinned
        assert f"\n{package}=={newest}." in environments.NEWEST.requirements()


def test_unpinned_tier_tries_the_newest_torchtitan(monkeypatch):
    options = Options(Tier.FULL, Versions.UNPINNED, allows_skips=False, arguments=[])
    assert "torchtitan" in tiers.all_suites(options)
    used = []
    monkeypatch.setattr(PythonSuite, "run", lambda self, _: used.append(self.libraries.requirements()))
    monkeypatch.setattr(environments.Environment, "_compile", lambda *_: [])
    monkeypatch.setattr(environments.Environment, "_newest", lambda _, package: f"{package}==99")
    SUITES["torchtitan"].run(options)
    SUITES["torchtitan"].run(STRICT)
    assert ["torchtitan==99" in requirements for requirements in used] == [True, False]


def test_excluded_file_is_not_a_selection():
    assert selects_files(["-x", "python/tests/test_a.py"], "python/tests")
    assert selects_files(["python/tests/test_a.py", "--deselect", "python/tests/test_a.py::A"], "python/tests")
    assert not selects_files(["--ignore", "python/tests/test_a.py"], "python/tests")
    assert not selects_files([], "python/tests")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("adaptors", "did you mean 'adapters'?"),
        ("ci -k kills", "name one suite instead"),
        ("ci --chagned", "ci does not take --chagned"),
        ("rust --changed", "--changed applies only to ci"),
        ("lint --dry-run", "--dry-run applies only to ci and full"),
        ("rust --env oldest", "--env does not apply to rust"),
        ("python --env older", "invalid choice"),
    ],
)
def test_bad_command_line_is_explained(arguments, message):
    result = subprocess.run(["sh", ROOT / "scripts/test.sh", *arguments.split()], capture_output=True, text=True)
    assert result.returncode == 2
    assert message in result.stderr
