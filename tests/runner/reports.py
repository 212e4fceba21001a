"""Reads the JUnit reports of nextest and pytest, and rejects the skips that tests/expected-skips.toml does not list."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

import tomllib

from .suite import Options, Tier
from .system import ROOT, TARGET, Failure

FOLDER = TARGET / "test-reports"
EXPECTED_SKIPS = "tests/expected-skips.toml"
NUM_SLOWEST = 10


@dataclass(frozen=True)
class Skip:
    test: str
    reason: str


def check(report: Path, environment: str, options: Options) -> None:
    """Print the slowest and the skipped tests of a run that has passed, and fail if a skip is unexpected."""
    cases = list(ElementTree.parse(report).iter("testcase"))
    print_slowest([report], count=NUM_SLOWEST)

    expected = tomllib.loads((ROOT / EXPECTED_SKIPS).read_text()).get(environment, {})
    num_unexpected = 0
    for skip in _skips(cases):
        if any(test in skip.test and reason in skip.reason for test, reason in expected.items()):
            print(f"Expected skip: {skip.test}: {skip.reason}")
        else:
            print(f"UNEXPECTED SKIP: {skip.test}: {skip.reason}")
            num_unexpected += 1
    if num_unexpected > 0 and not options.allows_skips:
        advice = f"provide what the tests need, pass --allow-skips, or list them in {EXPECTED_SKIPS}"
        raise Failure(f"unexpected skips: {num_unexpected}; {advice}")


def nextest_report(tier: Tier) -> Path:
    # nextest writes its reports here even if CARGO_TARGET_DIR is set.
    return ROOT / f"target/nextest/{tier}/junit.xml"


def written_since(start_time: float, tier: Tier) -> list[Path]:
    candidates = [nextest_report(tier), *FOLDER.glob("*.xml")]
    return [report for report in candidates if report.exists() and report.stat().st_mtime >= start_time]


def print_slowest(reports: Iterable[Path], count: int) -> None:
    cases = [case for report in reports for case in ElementTree.parse(report).iter("testcase")]
    print("Slowest tests:")
    for case in sorted(cases, key=_seconds, reverse=True)[:count]:
        print(f"{_seconds(case):8.1f} s  {_name(case)}")


def _skips(cases: list[ElementTree.Element]) -> Iterator[Skip]:
    for case in cases:
        reasons = [skipped.text or skipped.get("message", "") for skipped in case.iter("skipped")]
        # A Rust test cannot skip itself, so it prints a notice and passes.
        reasons += re.findall(r"SKIPPED\W*(.*)", "\n".join(case.itertext()))
        for reason in dict.fromkeys(reasons):
            yield Skip(_name(case), reason)


def _name(case: ElementTree.Element) -> str:
    return f"{case.get('classname')} {case.get('name')}".strip()


def _seconds(case: ElementTree.Element) -> float:
    return float(case.get("time", 0))
