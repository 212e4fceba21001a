"""Chooses the tests for the files that have changed since a commit."""

from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase

from . import rust
from .catalog import PACKAGE_SUITES, SUITES
from .suite import Selection, Tier
from .system import Failure, output


@dataclass(frozen=True)
class Part:
    """The tests of a suite that one argument of its tool selects. Without an argument, the whole suite."""

    suite: str
    argument: str | None = None


def _rust(filterset: str) -> Part:
    return Part("rust", f"--filterset={filterset}")


def _end_to_end(*modules: str) -> Part:
    return _rust(f"binary(e2e) & test(/^({'|'.join(modules)})::/)")


def _default_tier_of_dependents(package: str) -> Part:
    return _rust(f"rdeps({package}) & ({rust.default_filter()} | package(muster-bench))")


EVERYTHING = [Part(suite.name) for suite in SUITES.values() if suite.tier <= Tier.CI]
PACKAGE = [Part(suite.name) for suite in PACKAGE_SUITES]
# These tests are quick, and depend on files all over the repository.
ALWAYS = [_rust("binary(workspace) | test(manual_tests::)"), Part("doctests"), Part("runner")]
ADAPTERS = [
    Part("adapters"),
    Part("debugging"),
    Part("devices", "python/tests/devices/test_adapted_script.py"),
    Part("devices", "python/tests/devices/test_trainers.py"),
    Part("groups", "python/tests/groups/test_trainers.py"),
    Part("python", "python/tests/test_attributes.py"),
    Part("python", "python/tests/test_examples.py"),
    Part("python", "python/tests/test_internals.py"),
    Part("python", "python/tests/test_launch_modes.py"),
    Part("python", "python/tests/test_process_view.py"),
    Part("python", "python/tests/test_staging.py"),
]

# The first pattern that matches a file decides, and `*` also matches `/`. A file without a rule selects everything.
RULES: dict[str, list[Part]] = {
    # Features are unified across the workspace.
    "*Cargo.toml": EVERYTHING,
    "docs/getting-started/quickstart.md": [Part("python", "python/tests/test_quickstart.py")],
    "docs/getting-started/tutorial.md": [_end_to_end("tutorial")],
    "docs/guides/disaster-recovery.md": [_end_to_end("recovery::guide")],
    "docs/reference/models.md": [Part("python", "python/tests/test_models.py")],
    "docs/*": [],
    "*.md": [],
    "mkdocs.yml": [],
    "scripts/docs*": [],
    ".github/*": [],
    "benches/*": [_rust("package(muster-bench)")],
    "deploy/*": [Part("alerts"), _end_to_end("autoscale", "dashboard")],
    "client/dashboard/*": [
        Part("dashboard"),
        _default_tier_of_dependents("muster-dashboard"),
        _end_to_end("dashboard"),
    ],
    "cluster/autoscale/*": [_default_tier_of_dependents("muster-autoscale"), _end_to_end("autoscale")],
    # The simulations run the real planner, also for replica groups.
    "cluster/planner/*": [
        _default_tier_of_dependents("muster-planner"),
        _end_to_end("elastic", "kills", "queue", "standbys"),
    ],
    "ml/models/*": [_rust("rdeps(muster-models)"), Part("python")],
    "ml/tables/*": [_rust("rdeps(muster-tables)")],
    "worker/collective/nccl/*": [_rust("package(muster-nccl) | binary(nccl)")],
    "worker/program/*": [_rust("rdeps(muster-program)"), *PACKAGE],
    "python/muster/_adapt/*": [*ADAPTERS, Part("torchtitan")],
    "python/muster/accelerate/*": ADAPTERS,
    "python/muster/lightning/*": ADAPTERS,
    "python/muster/pytorch_lightning/*": ADAPTERS,
    "python/muster/sentence_transformers/*": ADAPTERS,
    "python/muster/transformers/*": ADAPTERS,
    "python/muster/trl/*": ADAPTERS,
    "python/boot/*": [*PACKAGE, _rust("rdeps(muster-embedded)")],
    "python/muster/*": [*PACKAGE, _rust("package(muster-embedded)"), _end_to_end("recovery")],
    "python/tests/adapters/test_*": [Part("adapters")],
    "python/tests/debugging/test_*": [Part("debugging")],
    "python/tests/devices/test_*": [Part("devices")],
    "python/tests/groups/test_*": [Part("groups")],
    "python/tests/network/*": [Part("network")],
    "python/tests/titan/*": [Part("torchtitan")],
    "python/tests/*": PACKAGE,
    "tests/e2e/*": [_rust("binary(e2e)")],
    "tests/gpu/pytorch/*": [
        Part("devices"),
        Part("groups", "python/tests/groups/test_trainers.py"),
        Part("torchtitan"),
    ],
    "tests/page/*": [Part("dashboard")],
    "tests/runner/tests/*": [],
    "tests/tests/*": [_rust("package(muster-tests)")],
}


def select(files: Iterable[str]) -> Selection:
    """Return the tests to run after a change of these files."""
    parts = list(ALWAYS)
    for file in files:
        parts += _parts_for(file)
    selection: Selection = {part.suite: [] for part in parts}
    for part in dict.fromkeys(parts):
        if part.argument is not None and Part(part.suite) not in parts:
            selection[part.suite].append(part.argument)
    return selection


def _parts_for(file: str) -> list[Part]:
    for pattern, parts in RULES.items():
        if fnmatchcase(file, pattern):
            return parts
    return EVERYTHING


def changed_files(commit: str) -> list[str]:
    """Return the files that differ from the common ancestor of ``commit`` and HEAD, committed or not."""
    try:
        base = output("git", "merge-base", "--end-of-options", commit, "HEAD").strip()
    except Failure as failure:
        raise Failure(f"cannot compare with {commit!r}; name a commit, as in `--changed HEAD~1`") from failure
    # A moved file counts in both places.
    names = output("git", "diff", "-z", "--name-only", "--no-renames", base, "--")
    names += output("git", "ls-files", "-z", "--others", "--exclude-standard")
    return sorted(filter(None, names.split("\0")))


def default_commit() -> str:
    """Return the published main branch if the repository has one, and otherwise HEAD."""
    return output("git", "for-each-ref", "--format=%(refname:short)", "refs/remotes/origin/main").strip() or "HEAD"
