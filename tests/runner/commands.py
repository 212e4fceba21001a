"""The suites that other tools run."""

import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass

from . import environments, rust, sources, tools
from .suite import Options, Suite, Test
from .system import ROOT, TARGET, Failure, run

KUBERNETES_TOOLS = ("kubernetes-server", "kubernetes-client", "kubernetes-helm", "etcd", "docker-compose")


@dataclass(frozen=True)
class CommandSuite(Suite):
    """A function that runs the tests in ``files``. Without files, the function counts as one test."""

    function: Callable[[Options], None]
    files: tuple[str, ...] = ()

    def run(self, options: Options) -> None:
        self.function(options)

    def tests(self) -> list[Test]:
        if not self.files:
            return [Test("tests/runner", self.name, self.tier)]
        return [Test(test.file, test.name, self.tier) for test in sources.definitions(*self.files)]


def dashboard(options: Options) -> None:
    candidates = [os.environ.get("CHROMIUM", "chromium"), "chromium-browser", "google-chrome"]
    browser = next(filter(None, map(shutil.which, candidates)), None)
    if browser is None:
        raise Failure("this suite needs Chromium; install it, or set CHROMIUM to its path")
    folder = ROOT / "tests/page"
    run("npm", "install", "--silent", "--no-audit", "--no-fund", "--no-package-lock", folder=folder)
    run(
        "node",
        "--test",
        "--test-force-exit",
        "--test-concurrency=1",
        *options.arguments,
        variables={"CHROMIUM": browser, "MUSTER": str(rust.binary())},
        folder=folder,
    )


def alerts(options: Options) -> None:
    tools.add_debian_server_to_path("prometheus")
    run("promtool", "test", "rules", *options.arguments, "deploy/alerts.test.yml")


def s3(options: Options) -> None:
    # The server's namespace has no network, so Cargo could not download anything there.
    rust.build()
    run("cargo", "fetch", "--locked")
    selection = ["--workspace", "--filterset=binary(e2e) & test(/^buckets::/)"]
    rust.nextest(selection, options, wrapper=["sh", "tests/s3/with-seaweedfs.sh"])


def kubernetes(options: Options) -> None:
    tools.add_to_path(tools.conda_packages("kubernetes", *KUBERNETES_TOOLS))
    if not options.arguments:
        rust.refresh_embedded_files()
    arguments = options.arguments or [str(rust.binary())]
    run(ROOT / "tests/kubernetes/run.sh", *arguments)


def wheel(options: Options) -> None:
    arguments = options.arguments
    if not arguments:
        run("sh", "scripts/build-wheel.sh")
        arguments = [str(path) for path in TARGET.glob("dist-wheel/*.whl")]
    python = os.environ.get("PYTHON") or str(environments.NEWEST.python())
    run("sh", "tests/wheel/run.sh", *arguments, variables={"PYTHON": python})
