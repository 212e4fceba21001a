"""The Python environments in tests/environments: ``NAME.in`` lists the packages, and ``NAME.txt`` pins them."""

import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path

from . import cuda_stubs, tools
from .system import ROOT, TARGET, installation, output, run

SOURCES = ROOT / "tests/environments"
# PyTorch's wheel depends on gigabytes of these packages, which only a GPU needs.
GPU_PACKAGES = ("nvidia-", "cuda-", "triton==")


@dataclass(frozen=True)
class Environment:
    """A virtual environment with pinned packages."""

    name: str
    python_version: str
    # Packages that are installed without their dependencies, such as a tool without its web interface and GPU kernels.
    bare_packages: tuple[str, ...] = ()

    def requirements(self) -> str:
        return (SOURCES / f"{self.name}.txt").read_text()

    def resolve(self) -> str:
        """Return the latest versions that the list of packages allows."""
        resolved = self._compile(SOURCES / f"{self.name}.in")
        packages = [line for line in resolved if not line.startswith(GPU_PACKAGES)]
        packages += [package if "==" in package else self._newest(package) for package in self.bare_packages]
        return "".join(f"{package}\n" for package in packages)

    def _newest(self, package: str) -> str:
        """Return a requirement for the newest release of a package, whatever its dependencies are."""
        with tempfile.TemporaryDirectory() as folder:
            source = Path(folder, "package.in")
            source.write_text(package)
            (requirement,) = self._compile(source, "--no-deps")
        return requirement

    def _compile(self, source: Path, *other_options: str) -> list[str]:
        options = [
            "--quiet",
            "--no-header",
            "--no-annotate",
            f"--python-version={self.python_version}",
        ]
        return output(tools.uv(), "pip", "compile", *options, *other_options, source).splitlines()

    def pin(self) -> None:
        header = f"# Generated from {self.name}.in by `sh scripts/test.sh pin`.\n"
        (SOURCES / f"{self.name}.txt").write_text(header + self.resolve())

    def python(self) -> Path:
        """Install the environment if necessary, and return its interpreter."""
        folder = TARGET / "environments" / self.name
        python = folder / "bin/python"
        requirements = [line for line in self.requirements().splitlines() if not line.startswith("#")]
        with installation(folder, "\n".join([self.python_version, *requirements])) as is_needed:
            if is_needed:
                run(
                    tools.uv(),
                    "venv",
                    "--quiet",
                    "--no-project",
                    "--python",
                    self._base_python(),
                    folder,
                )
                run(tools.uv(), "pip", "install", "--quiet", "--no-deps", "--python", python, *requirements)
                for torch in folder.glob("lib/python*/site-packages/torch"):
                    cuda_stubs.build(torch / "lib")
                # This optional extension is built for CUDA.
                for extension in folder.glob("lib/python*/site-packages/torchaudio/lib/*.so"):
                    extension.unlink()
        return python

    def _base_python(self) -> str | Path:
        if not shutil.which("micromamba"):
            # uv finds this version on the machine, or downloads it.
            return self.python_version
        return tools.conda_packages(f"python-{self.python_version}", f"python={self.python_version}") / "python"


class UnpinnedEnvironment(Environment):
    """A virtual environment with today's releases."""

    def requirements(self) -> str:
        return self.resolve()


NEWEST = Environment("newest", python_version="3.13")
OLDEST_TORCH = Environment("oldest-torch", python_version="3.10")
OLDEST_FRAMEWORKS = Environment("oldest-frameworks", python_version="3.11")
OLDEST_TRANSFORMERS_5 = Environment("oldest-transformers-5", python_version="3.11")
LLAMAFACTORY = Environment(
    "llamafactory",
    python_version="3.13",
    bare_packages=("llamafactory==0.9.5", "torchaudio==2.11.1"),
)
AXOLOTL = Environment(
    "axolotl",
    python_version="3.13",
    bare_packages=(
        "axolotl==0.21.0",
        "axolotl-contribs-lgpl==0.0.7",
        "axolotl-contribs-mit==0.0.6",
        "nvidia-ml-py==12.560.30",
        "triton==3.7.1",
    ),
)
PUBLISHED = Environment("published", python_version="3.13")
STREAMS = Environment("streams", python_version="3.13")
RAY = Environment("ray", python_version="3.13")
# Megatron imports Triton, although the tests run none of its kernels.
MEGATRON = Environment("megatron", python_version="3.13", bare_packages=("triton==3.9.0",))
# So does torchtitan, whose own dependencies include GPU kernels and a tracker.
TORCHTITAN = Environment("torchtitan", python_version="3.13", bare_packages=("torchtitan==0.5.0", "triton==3.9.0"))
LINTERS = Environment("linters", python_version="3.13")
UNPINNED = UnpinnedEnvironment("unpinned", python_version="3.13")
UNPINNED_TORCHTITAN = UnpinnedEnvironment(
    "unpinned-torchtitan",
    python_version="3.13",
    bare_packages=("torchtitan", "triton==3.9.0"),
)

PINNED = (
    NEWEST,
    OLDEST_TORCH,
    OLDEST_FRAMEWORKS,
    OLDEST_TRANSFORMERS_5,
    LLAMAFACTORY,
    AXOLOTL,
    PUBLISHED,
    STREAMS,
    RAY,
    MEGATRON,
    TORCHTITAN,
    LINTERS,
)
