"""Runs the linters and the type checker. Each checks all files of its language, except those excluded here."""

import ast
import re
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from . import environments, sources
from .system import ROOT, TARGET, Failure, run

CONFIG = "python/pyproject.toml"
OXLINT = "oxlint@1.101.0"
TYPESCRIPT = "typescript@7.1.2"
SHELL_SHEBANG = re.compile(rb"#!.*\b(ba|da)?sh\b")

# In these patterns, `*` also matches `/`. Name source files exactly, so that a new file beside them is checked.
MYPY_EXCLUSIONS = (
    # Tests, their fixtures and the programs that they run need no annotations.
    "python/tests/*",
    "tests/e2e/*",
    "tests/gpu/jobs/*",
    "tests/images/*",
    "tests/runner/tests/*",
    "tests/systemd/*",
    "tests/team/*",
    # Older scripts without annotations.
    "ml/models/testdata/record_torch_families.py",
    "ml/models/testdata/record_torch_step.py",
)
SHELLCHECK_EXCLUSIONS = (
    # Scripts that predate the linter.
    "scripts/gpu-check.sh",
    "scripts/gpu-pack.sh",
    "scripts/llvm-sdk.sh",
    "scripts/test.sh",
)
OXLINT_EXCLUSIONS = (
    # Third-party code.
    "client/dashboard/page/uplot.js",
    # Scripts that predate the linter.
    "client/dashboard/page/base.js",
    "client/dashboard/page/charts.js",
    "client/dashboard/page/job.js",
    "client/dashboard/page/page.js",
    "client/dashboard/page/views.js",
    "tests/page/cluster.js",
    "tests/page/page.test.js",
)


def check() -> None:
    _check_paired_bindings()
    programs = environments.LINTERS.python().parent
    python_files = sources.files("*.py")
    run(programs / "ruff", "check", "--no-cache", f"--config={CONFIG}", *python_files)
    run(programs / "ruff", "format", "--check", "--no-cache", f"--config={CONFIG}", *python_files)

    shell_files = [file for file in sources.files() if is_shell_script(ROOT / file)]
    run(programs / "shellcheck", *select(shell_files, SHELLCHECK_EXCLUSIONS))

    javascript_files = sources.files("*.js", "*.cjs", "*.mjs")
    run("npx", "--yes", OXLINT, "--deny-warnings", *select(javascript_files, OXLINT_EXCLUSIONS))
    run("npx", "--yes", f"--package={TYPESCRIPT}", "tsc", "--project", "client/dashboard/page")

    mypy_options = [
        f"--config-file={CONFIG}",
        f"--cache-dir={TARGET / 'mypy'}",
        f"--python-executable={environments.NEWEST.python()}",
    ]
    for files in mypy_runs(select(python_files, MYPY_EXCLUSIONS)):
        run(programs / "mypy", *mypy_options, *files)


def select(files: Sequence[str], exclusions: Sequence[str]) -> list[str]:
    """Return the files that match no exclusion. An exclusion that matches no file is an error."""
    excluded: set[str] = set()
    for pattern in exclusions:
        matches = {file for file in files if fnmatchcase(file, pattern)}
        if not matches:
            raise Failure(f"the exclusion {pattern} matches no file; update it in tests/runner/lint.py")
        excluded |= matches
    return [file for file in files if file not in excluded]


def is_shell_script(path: Path) -> bool:
    if path.suffix == ".sh":
        return True
    with path.open("rb") as file:
        return SHELL_SHEBANG.match(file.read(128)) is not None


def mypy_runs(files: Sequence[str]) -> list[list[str]]:
    """Give each sitecustomize.py a separate run, because mypy refuses two modules with the same name."""
    hooks = [file for file in files if Path(file).name == "sitecustomize.py"]
    others = [file for file in files if file not in hooks]
    return [others, *([hook] for hook in hooks)]


def _check_paired_bindings() -> None:
    """Reject statements like ``a, b = x, y`` in the package. Ruff has no rule for them."""
    places = []
    for path in sorted((ROOT / "python/muster").rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text(), path)):
            match node:
                case ast.Assign(targets=[ast.Tuple()], value=ast.Tuple()):
                    places.append(f"{path.relative_to(ROOT)}:{node.lineno}")
    if places:
        raise Failure(f"bind one name per statement: {', '.join(places)}")
