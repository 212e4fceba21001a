"""Assembles every kernel that the tests have loaded with NVIDIA's `ptxas`, for each architecture that can run it.

The stand-in cannot run tensor-core kernels. To collect them, jobs first start on newer GPUs that skip all launches.
"""

import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from machine import WORK, Machine

ARCHITECTURES = (75, 80, 90)
PTXAS = Path(os.environ["CUDA_PATH"]) / "bin/ptxas"


def collect_kernels(job, architecture):
    with Machine(1, STANDIN_CAPABILITY=f"{architecture / 10}", STANDIN_SKIP_KERNELS="1") as machine:
        # No kernel runs, so the gradient is whatever the memory held before.
        machine.train(job, 1, "train.steps=1", "train.not_finite=skip").finish()


def architectures_of(kernel):
    """Returns those that can run a kernel. A target with a suffix, such as `sm_90a`, runs on no other."""
    number, suffix = re.search(r"\.target sm_(\d+)(\w?)", kernel).groups()
    return [number + suffix] if suffix else [str(each) for each in ARCHITECTURES if each >= int(number)]


def assemble(path, architecture):
    """Returns the assembler's messages if it rejects the kernel."""
    with tempfile.NamedTemporaryFile() as output:
        command = [PTXAS, f"--gpu-name=sm_{architecture}", f"--output-file={output.name}", path]
        result = subprocess.run(command, capture_output=True, text=True)
    return f"{path} for sm_{architecture}: {result.stderr}" if result.returncode else None


def main(jobs):
    for job in jobs:
        for architecture in ARCHITECTURES[1:]:
            collect_kernels(job, architecture)
    texts = {path: path.read_text() for path in WORK.glob("ptx/*.ptx")}
    tasks = [(path, number) for path, text in texts.items() for number in architectures_of(text)]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        errors = [error for error in pool.map(lambda task: assemble(*task), tasks) if error]
    for architecture, count in sorted(Counter(number for _, number in tasks).items()):
        print(f"sm_{architecture}: {count} kernels")
    num_tensor_core = sum("mma." in text for text in texts.values())
    print(f"{num_tensor_core} kernels use tensor cores; ptxas rejected {len(errors)}", *errors, sep="\n")
    assert tasks and not errors
    assert num_tensor_core or not jobs


if __name__ == "__main__":
    main(sys.argv[1:])
