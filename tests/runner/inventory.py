"""Checks that every test in the source files is in a tier, and that CI covers each feature of the Python package."""

from collections import Counter, defaultdict

import tomllib

from . import sources
from .catalog import SUITES
from .sources import Definition
from .suite import Test, Tier
from .system import ROOT, Failure

REQUIRED_IN_CI = "tests/required-in-ci.toml"

# These functions have `#[test]` only so that other tests can start them in a child process.
CHILD_PROCESSES = {
    Definition("coordinator/src/store/durability.rs", "writer"),
    Definition("coordinator/src/store/durability/disk.rs", "full"),
    Definition("coordinator/src/store/durability/disk.rs", "read_only"),
    Definition("tests/e2e/recovery/random.rs", "one_seed"),
    Definition("tests/tests/nccl.rs", "child"),
}


def check() -> None:
    _print_row("suite", [str(tier) for tier in Tier])
    tests = []
    for suite in SUITES.values():
        listed = suite.tests()
        _print_row(suite.name, _counts(listed))
        tests += listed
    _print_row("total", _counts(tests))

    definitions = [found for found in sources.definitions("*.rs", "*.py", "*.js") if found not in CHILD_PROCESSES]
    required = tomllib.loads((ROOT / REQUIRED_IN_CI).read_text())
    problems = [f"{test.file}: no tier runs {test.name}" for test in left_out(definitions, tests)]
    problems += [f"{REQUIRED_IN_CI}: CI does not run the test of {name}" for name in uncovered(required, tests)]
    if problems:
        raise Failure("\n".join(["some tests are left out; see docs/internals/testing.md", *problems]))
    print(f"Each of the {len(definitions)} test functions in the source files is in a tier.")
    print(f"CI runs a test of each of the {len(required)} features in {REQUIRED_IN_CI}.")


def left_out(definitions: list[Definition], tests: list[Test]) -> list[Definition]:
    """Return the definitions that no suite lists. A listed test accounts for at most one definition."""
    unmatched: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for location, name in {(test.location, test.name) for test in tests}:
        function = name.rpartition("::")[2]
        unmatched[function][location] += 1

    missing = []
    for definition in definitions:
        # Unary plus drops the locations whose tests are all matched.
        locations = [path for path in +unmatched[definition.name] if f"{definition.file}/".startswith(f"{path}/")]
        if locations:
            unmatched[definition.name][max(locations, key=len)] -= 1
        else:
            missing.append(definition)
    return missing


def uncovered(required: dict[str, str], tests: list[Test]) -> list[str]:
    """Return the features whose required test is not in the CI tier."""
    in_ci = {f"{test.location} {test.name}" for test in tests if test.tier <= Tier.CI}
    return [feature for feature, test in required.items() if f"python/tests/{test}" not in in_ci]


def _counts(tests: list[Test]) -> list[str]:
    return [str(len([test for test in tests if test.tier <= tier])) for tier in Tier]


def _print_row(name: str, cells: list[str]) -> None:
    print(name.ljust(12) + "".join(cell.rjust(9) for cell in cells), flush=True)
