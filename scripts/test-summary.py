"""Summarizes the JUnit report of cargo-nextest: the slowest tests, or the tests that skipped themselves.

A test that needs something that the machine lacks prints a line with SKIPPED, and passes.
"""

import argparse
from pathlib import Path
from xml.etree import ElementTree

REPORT = Path(__file__).parent.parent / "target" / "nextest" / "default" / "junit.xml"
NUM_SLOWEST = 20


def print_slowest(tests: list[ElementTree.Element]) -> None:
    times = [(float(test.attrib["time"]), test.attrib["classname"], test.attrib["name"]) for test in tests]
    for seconds, executable, name in sorted(times, reverse=True)[:NUM_SLOWEST]:
        print(f"{seconds:6.1f} s  {executable} {name}")


def print_skipped(tests: list[ElementTree.Element]) -> None:
    for test in tests:
        output = "\n".join(test.itertext())
        notices = [line for line in output.splitlines() if "SKIPPED" in line]
        if notices:
            name = test.attrib["name"]
            reason = notices[0].partition("SKIPPED")[2].lstrip(":, ")
            # Some notices begin with the test's name.
            reason = reason.removeprefix(name.rpartition("::")[2] + ": ")
            print(f"SKIPPED: {name}: {reason}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("list", choices=["slowest", "skipped"])
    arguments = parser.parse_args()
    if not REPORT.exists():
        parser.error(f"{REPORT} does not exist; install cargo-nextest, and run scripts/test.sh")
    tests = list(ElementTree.parse(REPORT).iter("testcase"))
    if arguments.list == "slowest":
        print_slowest(tests)
    else:
        print_skipped(tests)


if __name__ == "__main__":
    main()
