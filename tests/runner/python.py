"""The suites that pytest runs. A test is in the CI tier unless it has the marker ``full``."""

import json
import os
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path

from . import environments, reports, rust, tools
from .environments import Environment
from .suite import Options, Suite, Test, Tier, Versions
from .system import NUM_CORES, ROOT, Failure, output, run

ALL_FILES = ("test_*.py",)
MAX_PROCESSES = 8
# The options of pytest whose value is a path to leave out.
EXCLUDING_OPTIONS = ("--ignore", "--ignore-glob", "--deselect")


@dataclass(frozen=True)
class PythonSuite(Suite):
    """The test files in one folder."""

    folder: str
    # The oldest supported environments, and the files that run in each.
    oldest: Mapping[Environment, tuple[str, ...]] = field(default_factory=dict)
    # A command that runs pytest, such as in a namespace.
    wrapper: tuple[str, ...] = ()

    def run(self, options: Options) -> None:
        selection = self._environments(options.versions)
        variables = self.prepare()
        failures = []
        for environment, patterns in selection.items():
            try:
                self._run_in(environment, patterns, variables, options)
            except Failure as failure:
                failures.append(f"{environment.name}: {failure}")
        if failures:
            raise Failure("; ".join(failures))

    def prepare(self) -> dict[str, str]:
        """Build what the tests run, and return the variables that name it."""
        return {"MUSTER": str(rust.binary())}

    def tests(self) -> list[Test]:
        python = environments.NEWEST.python()
        with tempfile.NamedTemporaryFile() as listing:
            options = [
                "--collect-only",
                "-qq",
                "-p",
                "tests.runner.pytest_listing",
                f"--listing={listing.name}",
            ]
            output(
                python,
                "-m",
                "pytest",
                *options,
                *self._files(ALL_FILES),
                variables=self._variables(python),
            )
            collected = json.load(listing)
        tests = []
        for test in collected:
            tier = Tier.FULL if test["is_full"] else self.tier
            tests.append(Test(test["file"], test["name"], tier))
        return tests

    def _environments(self, versions: Versions) -> Mapping[Environment, tuple[str, ...]]:
        match versions:
            case Versions.NEWEST:
                return {environments.NEWEST: ALL_FILES}
            case Versions.UNPINNED:
                return {environments.UNPINNED: ALL_FILES}
            case Versions.OLDEST:
                return self.oldest

    def _run_in(
        self,
        environment: Environment,
        patterns: tuple[str, ...],
        variables: dict[str, str],
        options: Options,
    ) -> None:
        python = environment.python()
        report = reports.FOLDER / f"{self.name}-{environment.name}.xml"
        report.unlink(missing_ok=True)
        arguments = [
            f"--junit-xml={report}",
            f"--numprocesses={min(NUM_CORES, MAX_PROCESSES)}",
        ]
        if options.tier < Tier.FULL:
            print(
                f"Running the CI tier of {self.name}; --full adds any slower tests.",
                flush=True,
            )
            arguments += ["-m", "not full"]
        if not selects_files(options.arguments, self.folder):
            arguments += self._files(patterns)
        variables = self._variables(python) | variables
        run(
            *self.wrapper,
            python,
            "-m",
            "pytest",
            *arguments,
            *options.arguments,
            variables=variables,
        )
        reports.check(report, environment.name, options)

    def _files(self, patterns: tuple[str, ...]) -> list[str]:
        paths = [path for pattern in patterns for path in (ROOT / self.folder).glob(pattern)]
        return [str(path.relative_to(ROOT)) for path in sorted(paths)]

    def _variables(self, python: Path) -> dict[str, str]:
        folders = dict.fromkeys(
            [
                self.folder,
                "python",
                "python/tests",
                "python/tests/adapters",
                "tests/gpu/pytorch",
            ]
        )
        return {
            "PATH": os.pathsep.join([str(python.parent), os.environ["PATH"]]),
            "PYTHONPATH": os.pathsep.join(str(ROOT / folder) for folder in folders),
            "OMP_NUM_THREADS": "1",
            "HF_HUB_OFFLINE": "1",
            "HF_HUB_DISABLE_TELEMETRY": "1",
            "MLFLOW_DISABLE_TELEMETRY": "true",
            "WANDB_ERROR_REPORTING": "false",
            "WANDB_MODE": "offline",
        }


def selects_files(arguments: Sequence[str], folder: str) -> bool:
    """Return whether pytest's arguments name files to run in ``folder``."""
    pairs = pairwise(["", *arguments])
    return any(argument.startswith(f"{folder}/") and before not in EXCLUDING_OPTIONS for before, argument in pairs)


class RecipeSuite(PythonSuite):
    """Recipes of fine-tuning tools, each of which runs in an environment of its own."""

    def prepare(self) -> dict[str, str]:
        tools = {
            "LLAMAFACTORY_PYTHON": environments.LLAMAFACTORY,
            "AXOLOTL_PYTHON": environments.AXOLOTL,
        }
        return super().prepare() | {name: str(environment.python()) for name, environment in tools.items()}


@dataclass(frozen=True)
class LibrarySuite(PythonSuite):
    """Programs that use published libraries, which have an environment of their own."""

    libraries: Environment = environments.PUBLISHED
    # The environment that replaces ``libraries`` with ``--env unpinned``.
    unpinned_libraries: Environment | None = None

    def run(self, options: Options) -> None:
        if options.versions == Versions.UNPINNED and self.unpinned_libraries:
            replace(self, libraries=self.unpinned_libraries, unpinned_libraries=None).run(options)
        else:
            super().run(options)

    def prepare(self) -> dict[str, str]:
        return super().prepare() | {"LIBRARIES_PYTHON": str(self.libraries.python())}


class ImageSuite(PythonSuite):
    """Jobs in container images. The tests share one cluster, so they run in one process."""

    def run(self, options: Options) -> None:
        tools.add_to_path(tools.conda_packages("apptainer", "apptainer=1.4.5"))
        tools.add_debian_server_to_path("docker-registry")
        super().run(replace(options, arguments=["--numprocesses=0", *options.arguments]))
