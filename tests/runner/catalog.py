"""All suites, in the order in which a tier starts them."""

from . import commands, rust
from .commands import CommandSuite
from .environments import (
    MEGATRON,
    OLDEST_FRAMEWORKS,
    OLDEST_TORCH,
    OLDEST_TRANSFORMERS_5,
    RAY,
    STREAMS,
    TORCHTITAN,
    UNPINNED_TORCHTITAN,
)
from .gpu import CudaSuite, KernelSuite
from .python import ALL_FILES, ImageSuite, LibrarySuite, PythonSuite, RecipeSuite
from .rust import RustSuite
from .suite import Suite, Tier

RUST_SUITES: list[Suite] = [
    CommandSuite(
        "doctests",
        Tier.DEFAULT,
        "Rust's doc tests, and that all commands share one build",
        rust.doc_tests,
    ),
    RustSuite("rust", Tier.DEFAULT, "unit tests, simulations and end-to-end tests"),
]

# The suites of the Python package, with the longest first.
PACKAGE_SUITES: list[Suite] = [
    PythonSuite(
        "python",
        Tier.CI,
        "muster.Run, the client, and the commands that run programs",
        folder="python/tests",
        oldest={OLDEST_TORCH: ALL_FILES},
    ),
    PythonSuite(
        "adapters",
        Tier.CI,
        "Accelerate, Transformers, TRL, Sentence Transformers and Lightning",
        folder="python/tests/adapters",
        oldest={
            OLDEST_FRAMEWORKS: ALL_FILES,
            OLDEST_TRANSFORMERS_5: (
                "test_trl.py",
                "test_grpo.py",
                "test_quantization.py",
                "test_deepspeed.py",
            ),
        },
    ),
    PythonSuite(
        "network",
        Tier.CI,
        "outages, bad links, long saves and Slurm, on emulated hosts",
        folder="python/tests/network",
    ),
    PythonSuite(
        "groups",
        Tier.CI,
        "replica groups: FSDP, tensor and pipeline parallelism",
        folder="python/tests/groups",
        oldest={OLDEST_TRANSFORMERS_5: ALL_FILES},
    ),
    PythonSuite(
        "devices",
        Tier.CI,
        "muster.Run with its state on simulated GPUs",
        folder="python/tests/devices",
        oldest={OLDEST_TRANSFORMERS_5: ALL_FILES},
    ),
    PythonSuite(
        "debugging",
        Tier.CI,
        "hangs, loss spikes, audits, replay, diff, rewind and fork",
        folder="python/tests/debugging",
        oldest={OLDEST_TRANSFORMERS_5: ALL_FILES},
    ),
    LibrarySuite(
        "torchtitan",
        Tier.CI,
        "torchtitan with --adapt, on simulated GPUs",
        folder="python/tests/titan",
        libraries=TORCHTITAN,
        unpinned_libraries=UNPINNED_TORCHTITAN,
    ),
]

OTHER_SUITES: list[Suite] = [
    CommandSuite(
        "dashboard",
        Tier.CI,
        "the dashboard, in Chromium",
        commands.dashboard,
        ("tests/page/*.test.js",),
    ),
    CommandSuite("alerts", Tier.CI, "the Prometheus alerts", commands.alerts),
    PythonSuite("runner", Tier.CI, "this test runner", folder="tests/runner/tests"),
    RecipeSuite(
        "recipes",
        Tier.FULL,
        "LLaMA-Factory and Axolotl with --adapt",
        folder="python/tests/recipes",
    ),
    LibrarySuite(
        "published",
        Tier.FULL,
        "published libraries with --adapt",
        folder="python/tests/published",
    ),
    LibrarySuite(
        "streams",
        Tier.FULL,
        "WebDataset, litdata, MosaicML Streaming, torchdata and Hugging Face Datasets",
        folder="python/tests/streams",
        libraries=STREAMS,
    ),
    LibrarySuite(
        "megatron",
        Tier.FULL,
        "the Megatron-Core example, on simulated GPUs",
        folder="python/tests/megatron_core",
        libraries=MEGATRON,
    ),
    LibrarySuite(
        "ray",
        Tier.FULL,
        "the Ray example, on emulated hosts",
        folder="python/tests/ray_jobs",
        libraries=RAY,
    ),
    PythonSuite(
        "systemd",
        Tier.FULL,
        "limits under cgroup v2 and systemd, in user-mode Linux",
        folder="tests/systemd",
    ),
    PythonSuite(
        "team",
        Tier.FULL,
        "terminals, Jupyter and full disks on a shared cluster",
        folder="tests/team",
        wrapper=("unshare", "--mount"),
    ),
    ImageSuite(
        "images",
        Tier.FULL,
        "jobs in container images, with Apptainer and a registry",
        folder="tests/images",
        wrapper=("unshare", "--mount"),
    ),
    CommandSuite("s3", Tier.FULL, "the bucket tests, against SeaweedFS", commands.s3),
    CommandSuite(
        "kubernetes",
        Tier.FULL,
        "the Helm chart, the image and the Compose file",
        commands.kubernetes,
        ("tests/kubernetes/scenario.py",),
    ),
    CommandSuite("wheel", Tier.FULL, "installing the wheel, or a given package", commands.wheel),
    CudaSuite(
        "cuda",
        Tier.FULL,
        "the CUDA build, against a stand-in driver",
        folder="tests/gpu/jobs",
    ),
    KernelSuite("kernels", Tier.FULL, "the device code, on CubeCL's CPU runtime"),
]

SUITES = {suite.name: suite for suite in RUST_SUITES + PACKAGE_SUITES + OTHER_SUITES}
