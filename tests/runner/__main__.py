"""The command line of the test runner."""

import argparse
import difflib
import os
import signal
import sys

from . import changes, environments, inventory, lint, tiers, tools
from .catalog import PACKAGE_SUITES, SUITES
from .suite import Options, Selection, Tier, Versions
from .system import Failure

DESCRIPTION = """\
Without a suite, runs the default tier, which needs only Rust and a C compiler.
--all adds the other end-to-end tests. Further arguments go to the suite's tool:

  sh scripts/test.sh rust kills::
  sh scripts/test.sh adapters --full -k lightning
"""


def install() -> None:
    environments.NEWEST.python()
    environments.TORCHTITAN.python()
    environments.LINTERS.python()
    tools.add_debian_server_to_path("prometheus")


def pin() -> None:
    for environment in environments.PINNED:
        environment.pin()


TIERS = {"ci": Tier.CI, "full": Tier.FULL}
TASKS = {
    "tiers": (inventory.check, "count the tests per tier, and check that none is left out"),
    "lint": (lint.check, "run ruff, mypy, shellcheck, oxlint and tsc"),
    "install": (install, "install the packages of the CI tier in advance"),
    "pin": (pin, "update the pinned versions in tests/environments"),
}


def create_parser() -> argparse.ArgumentParser:
    lines = ["suites:"]
    lines += [f"  {suite.name:<12}{suite.summary}" for suite in SUITES.values()]
    lines += ["", "in place of a suite:"]
    lines += [f"  {name:<12}run all suites of the {name} tier" for name in TIERS]
    lines += [f"  {name:<12}{summary}" for name, (_, summary) in TASKS.items()]
    parser = argparse.ArgumentParser(
        prog="sh scripts/test.sh",
        usage="%(prog)s [--all | SUITE [OPTION...] [ARGUMENT...]]",
        description=DESCRIPTION,
        epilog="\n".join(lines),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("suite", metavar="SUITE", help=argparse.SUPPRESS)
    parser.add_argument("--full", action="store_true", help="also run the suite's tests that CI leaves out")
    parser.add_argument(
        "--env",
        choices=[versions.value for versions in Versions],
        default="newest",
        help="the versions of PyTorch and the frameworks (default: newest)",
    )
    parser.add_argument("--allow-skips", action="store_true", help="pass even if this machine cannot run some tests")
    parser.add_argument(
        "--changed",
        nargs="?",
        const="",
        metavar="COMMIT",
        help="with ci: run only the tests for the changes since COMMIT (default: origin/main, or else HEAD)",
    )
    parser.add_argument("--dry-run", action="store_true", help="with a tier: only list the suites that would run")
    return parser


def select_changed(commit: str) -> Selection:
    files = changes.changed_files(commit)
    if not files:
        raise Failure(f"no file has changed since {commit}; name an earlier commit, as in `--changed HEAD~1`")
    print(f"Files changed since {commit}: {len(files)}")
    return changes.select(files)


def print_selection(selection: Selection) -> None:
    names = [f"part of {name}" if arguments else name for name, arguments in selection.items()]
    print(f"Suites: {', '.join(names)}", flush=True)


def main() -> None:
    parser = create_parser()
    parsed, arguments = parser.parse_known_args()
    name = parsed.suite
    versions = Versions(parsed.env)
    names = [*SUITES, *TIERS, *TASKS]
    if name not in names:
        similar = difflib.get_close_matches(name, names, n=1)
        advice = f"did you mean {similar[0]!r}?" if similar else "--help lists the suites"
        parser.error(f"unknown suite {name!r}; {advice}")
    if name not in SUITES and (arguments or parsed.full):
        unexpected = arguments[0] if arguments else "--full"
        parser.error(f"{name} does not take {unexpected}; see --help, or name one suite instead")
    if parsed.changed is not None and (name != "ci" or versions != Versions.NEWEST):
        parser.error("--changed applies only to ci, with the newest versions")
    if parsed.dry_run and name not in TIERS:
        parser.error("--dry-run applies only to ci and full")
    if versions != Versions.NEWEST and name not in TIERS and SUITES.get(name) not in PACKAGE_SUITES:
        parser.error(f"--env does not apply to {name}, only to the suites of the Python package")

    # The tests start Python hundreds of times, and each start would compile the same modules.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    # A shell's background job ignores SIGINT, and the processes that tests interrupt would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)

    if name in TASKS:
        task, _ = TASKS[name]
        task()
    elif name in TIERS:
        options = Options(TIERS[name], versions, parsed.allow_skips, arguments)
        if parsed.changed is None:
            selection = tiers.all_suites(options)
        else:
            selection = select_changed(parsed.changed or changes.default_commit())
        print_selection(selection)
        if not parsed.dry_run:
            tiers.run(selection, options)
    else:
        suite = SUITES[name]
        tier = Tier.FULL if parsed.full else max(suite.tier, Tier.CI)
        suite.run(Options(tier, versions, parsed.allow_skips, arguments))


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"error: {failure}")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
