"""The Rust tests, whose tiers are the profiles in .config/nextest.toml."""

import json
import os
import re
import shutil
from collections.abc import Sequence
from pathlib import Path

import tomllib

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
    report = reports.nextest_report(options.tier)
    report.unlink(missing_ok=True)
    # End-to-end tests often wait.
    os.environ.setdefault("NEXTEST_TEST_THREADS", str(NUM_CORES + 1))
    run(*wrapper, *_command("run", options.tier, options.arguments), *selection, *options.arguments)
    reports.check(report, "rust", options)


def default_filter() -> str:
    """Return the filterset of the default tier."""
    config = tomllib.loads((ROOT / ".config/nextest.toml").read_text())
    return " ".join(config["profile"]["default"]["default-filter"].split())


def _command(action: str, tier: Tier, arguments: Sequence[str] = ()) -> list[str]:
    if not shutil.which("cargo-nextest"):
        raise Failure("this suite needs nextest; run `cargo install --locked cargo-nextest`")
    command = ["cargo", "nextest", action, "--locked", f"--profile={tier}"]
    if tier == Tier.FULL and not any(argument.startswith("--run-ignored") for argument in arguments):
        command.append("--run-ignored=all")
    return command


def build() -> None:
    """Build the binary and all tests."""
    run("cargo", "test", "--workspace", "--locked", "--no-run")


def doc_tests(options: Options) -> None:
    """Run the doc tests, and check that they and ``cargo run`` need nothing beyond the build of the other tests."""
    cargo_options = ["--locked", "--quiet", "--message-format=json-render-diagnostics"]
    built = _artifacts(output("cargo", "test", "--workspace", "--no-run", *cargo_options))
    messages = output("cargo", "build", *cargo_options)
    messages += output("cargo", "test", "--workspace", "--doc", *cargo_options, *options.arguments)
    num_passed = sum(map(int, re.findall(r"test result: ok. (\d+) passed", messages)))
    print(f"{num_passed} doc tests passed.")
    rebuilt = [name for file, name in _artifacts(messages).items() if file not in built]
    if rebuilt:
        raise Failure(
            f"`cargo run` or the doc tests compile {len(rebuilt)} crates again, such as {', '.join(rebuilt[:3])}; "
            "give them the tests' features, which `cargo tree --workspace --edges features --invert CRATE` shows"
        )


def _artifacts(messages: str) -> dict[str, str]:
    """Return the name of each crate in Cargo's messages, by its file. File names contain a hash of all options."""
    artifacts = [json.loads(line) for line in messages.splitlines() if line.startswith('{"reason":"compiler-artifact"')]
    return {artifact["filenames"][-1]: artifact["target"]["name"] for artifact in artifacts}


def refresh_embedded_files() -> None:
    """Make the next build embed the current Python files, for tests that run the binary without this checkout."""
    if "MUSTER" not in os.environ:
        run("cargo", "clean", "--quiet", "--package=muster-embedded")


def binary() -> Path:
    """Return the binary that ``MUSTER`` names, or else build that of this checkout."""
    if "MUSTER" not in os.environ:
        # Some tests load the stand-in for NVML from the build folder beside the binary.
        run("cargo", "build", "--locked", "--package=muster", "--package=muster-standin-nvml")
        return TARGET / "debug/muster"
    path = Path(os.environ["MUSTER"]).absolute()
    if not path.is_file():
        raise Failure(f"MUSTER names {path}, which is not a file; unset it to build this checkout")
    return path
