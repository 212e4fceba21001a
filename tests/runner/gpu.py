"""The suites that need a build with a GPU backend. Neither needs a GPU."""

import ctypes
import os
import shutil
import sys
from pathlib import Path

from . import rust, sources, tools
from .python import PythonSuite
from .suite import Options, Suite, Test
from .system import TARGET, run

FOLDER = TARGET / "gpu"
# The modules with tests or assertions that need the feature `cuda` or `cube-cpu`, and their files.
DEVICE_MODULES = {
    "cut": "ml/models/tests/models/cut.rs",
    "device": "ml/trainer/src/device*.rs",
    "devices": "tests/e2e/devices.rs",
    "devices::kernels": "worker/rank/src/devices/kernels*.rs",
    "on_device": "ml/models/tests/models/on_device.rs",
    "smoke": "ml/models/src/smoke.rs",
}


class CudaSuite(PythonSuite):
    """Jobs of the CUDA build, against the stand-ins for the driver, NCCL and NVML."""

    def run(self, options: Options) -> None:
        if options.arguments:
            super().run(options)
            return
        # Start without kernels, so that every autotuning candidate is compiled, run and assembled.
        for name in ("kernels", "ptx"):
            _clear(FOLDER / name)
        super().run(options)
        variables = self._variables(Path(sys.executable)) | self.prepare()
        run(sys.executable, "tests/gpu/jobs/assemble.py", "mlp", variables=variables)

    def prepare(self) -> dict[str, str]:
        nvidia = tools.pypi_packages("nvidia", "nvidia-cuda-nvcc==13.5.37", "nvidia-nvvm==13.5.79")
        os.environ["CUDA_PATH"] = str(nvidia / "nvidia/cu13")
        (FOLDER / "ptx").mkdir(parents=True, exist_ok=True)
        _install_stand_ins(FOLDER / "lib")
        return {"MUSTER_CUDA": os.environ.get("MUSTER_CUDA") or _build_binary(), "GPU_TEST_DIR": str(FOLDER)}


def _install_stand_ins(folder: Path) -> None:
    run("cargo", "build", "--locked", "--package=muster-standin-cuda", "--package=muster-standin-nvml")
    _clear(folder)
    shutil.copy(TARGET / "debug/libmuster_standin_cuda.so", folder / "libcuda.so.1")
    shutil.copy(TARGET / "debug/libmuster_standin_nvml.so", folder / "libnvidia-ml.so.1")
    # cudarc prefers libcuda.so, which must not resolve to a real driver.
    for name in ("libcuda.so", "libnccl.so.2"):
        (folder / name).symlink_to("libcuda.so.1")


def _build_binary() -> str:
    run("sh", "scripts/llvm-sdk.sh")
    run("cargo", "build", "--locked", "--package=muster", "--features=cuda")
    # The next build without the feature replaces the original.
    copy = FOLDER / "muster"
    copy.unlink(missing_ok=True)
    shutil.copy(TARGET / "debug/muster", copy)
    return str(copy)


def _clear(folder: Path) -> None:
    if folder.exists():
        shutil.rmtree(folder)
    folder.mkdir(parents=True)


class KernelSuite(Suite):
    """The Rust tests that are compiled only with a device backend. They run on CubeCL's CPU runtime."""

    def run(self, options: Options) -> None:
        run("sh", "scripts/llvm-sdk.sh")
        selection = ["--features=muster/cuda,muster/cube-cpu", "--lib", "--test=models", "--test=e2e"]
        selection += [f"--package={name}" for name in ("muster", "muster-models", "muster-rank", "muster-trainer")]
        selection += [f"--filterset=test(/^{module}::/)" for module in DEVICE_MODULES]
        # The runtime's threads spin at barriers, so concurrent tests slow each other down many times over.
        os.environ.setdefault("NEXTEST_TEST_THREADS", "1")
        # Without AVX-512 BF16, compiled kernels convert to bfloat16 with a function that libgcc has since version 13.
        if not hasattr(ctypes.CDLL("libgcc_s.so.1"), "__truncsfbf2"):
            prefix = tools.conda_packages("libgcc", "libgcc>=13").parent
            os.environ["LD_PRELOAD"] = str(prefix / "lib/libgcc_s.so.1")
        rust.nextest(selection, options)

    def tests(self) -> list[Test]:
        # Listing them with nextest would take a build of the backends.
        return [Test(test.file, test.name, self.tier) for test in sources.definitions(*DEVICE_MODULES.values())]
