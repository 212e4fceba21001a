"""Runs ruff on the Python code, and mypy on the code that is not a test."""

import ast

from . import environments
from .system import ROOT, TARGET, Failure, run

LINTED = """
    benches cli/src/sandbox examples ml/tables/testdata python scripts/docs
    tests/gpu/jobs tests/kubernetes tests/runner tests/systemd tests/team
    worker/program/src/hang worker/program/src/keeper/startup worker/program/src/snapshot
"""
TYPE_CHECKED = """
    benches/batches.py benches/buckets.py benches/checkpoints.py benches/checkpoints_script.py benches/device_memory.py
    benches/frameworks.py benches/frameworks_script.py benches/groups.py benches/groups_script.py benches/kill_curve.py
    benches/models/forecasts.py benches/recording.py benches/reduction.py benches/report benches/trainers.py
    benches/breakdown.py benches/group_estimates.py benches/schedulers tests/gpu/group_program.py
    benches/evaluation.py benches/finetuning_speed.py benches/step_profile.py benches/step_reports.py benches/turns.py
    benches/images.py
    benches/startup.py cli/src/sandbox/python examples python/muster scripts/docs tests/kubernetes tests/runner
    worker/program/src/hang worker/program/src/keeper/startup worker/program/src/snapshot/sitecustomize.py
"""


def check() -> None:
    _check_paired_bindings()
    programs = environments.LINTERS.python().parent
    ruff_options = ["--no-cache", "--config=python/pyproject.toml", "--extend-exclude=examples/gpt2"]
    run(programs / "ruff", "check", *ruff_options, *LINTED.split())
    run(programs / "ruff", "format", "--check", *ruff_options, *LINTED.split())
    run(
        programs / "mypy",
        "--config-file=python/pyproject.toml",
        "--python-version=3.11",
        f"--cache-dir={TARGET / 'mypy'}",
        "--explicit-package-bases",
        "--exclude=examples/gpt2/|tests/runner/tests/",
        # Third-party types are ignored, so that the result does not depend on a version of PyTorch.
        "--no-site-packages",
        "--ignore-missing-imports",
        "--allow-subclassing-any",
        "--allow-untyped-decorators",
        "--no-warn-return-any",
        "--no-warn-unused-ignores",
        *TYPE_CHECKED.split(),
        variables={"MYPYPATH": "python:scripts/docs:examples/gallery:tests/kubernetes:cli/src/sandbox/python"},
    )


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
