"""The Rust tests, whose tiers are the profiles in .config/nextest.toml."""

import json
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from . import environments, reports, tools
from .suite import Options, Suite, Test, Tier
from .system import NUM_CORES, ROOT, TARGET, Failure, output, run

# The full tier's share of the randomized tests. A variable that is already set takes precedence.
FULL_TIER_SEEDS = {
    "SIM_SEEDS": "0..500",
    "SEEDS": "0..500",
    "CHAOS_SEEDS": "0..20",
    "LINEARIZABLE_SEEDS": "10..14",
}


class RustSuite(Suite):
    def run(self, options: Options) -> None:
        tools.add_debian_server_to_path("prometheus")
        os.environ.setdefault("PYTHON", str(environments.NEWEST.python()))
        if options.tier == Tier.FULL:
            for name, seeds in FULL_TIER_SEEDS.items():
                os.environ.setdefault(name, seeds)
        nextest(["--workspace"], options)
        if not options.arguments:
            run("cargo", "test", "--workspace", "--locked", "--doc")

    def tests(self) -> list[Test]:
        tests: dict[tuple[str, str], Test] = {}
        for tier in Tier:
            listing = output(*_command("list", tier), "--workspace", "--cargo-quiet", "--message-format=json")
            for executable, details in json.loads(listing)["rust-suites"].items():
                location = str(Path(details["cwd"]).relative_to(ROOT))
                if details["binary-name"] == "e2e":
                    location = "tests/e2e"
                for name, case in details["testcases"].items():
                    if case["filter-match"]["status"] == "matches":
                        tests.setdefault((executable, name), Test(location, name, tier))
        return list(tests.values())


def nextest(selection: Sequence[str], options: Options, wrapper: Sequence[str] = ()) -> None:
    """Run the selected tests of a tier. ``wrapper`` is a command that runs another one."""
    # nextest writes its reports here even if CARGO_TARGET_DIR is set.
    report = ROOT / f"target/nextest/{options.tier}/junit.xml"
    report.unlink(missing_ok=True)
    # End-to-end tests often wait.
    os.environ.setdefault("NEXTEST_TEST_THREADS", str(NUM_CORES + 1))
    run(*wrapper, *_command("run", options.tier, options.arguments), *selection, *options.arguments)
    reports.check(report, "rust", options)


def _command(action: str, tier: Tier, arguments: Sequence[str] = ()) -> list[str]:
    if not shutil.which("cargo-nextest"):
        raise Failure("this suite needs nextest; run `cargo install --locked cargo-nextest`")
    command = ["cargo", "nextest", action, "--locked", f"--profile={tier}"]
    if tier == Tier.FULL and not any(argument.startswith("--run-ignored") for argument in arguments):
        command.append("--run-ignored=all")
    return command


def build() -> None:
    """Build the binary with all tests. A narrower selection would compile most dependencies a second time."""
    run("cargo", "test", "--workspace", "--locked", "--no-run")


def binary() -> Path:
    """Return the binary that ``MUSTER`` names, or else build that of this checkout."""
    if "MUSTER" not in os.environ:
        build()
        return TARGET / "debug/muster"
    path = Path(os.environ["MUSTER"]).absolute()
    if not path.is_file():
        raise Failure(f"MUSTER names {path}, which is not a file; unset it to build this checkout")
    return path
