"""Counts one rank's work in the all-reduce of a Llama, among any number of GPUs on machines of eight.

PyTorch's own CUDA and NCCL code runs, but large tensors have no values, and NCCL only counts. ``count`` runs this file
in a new process, because the libraries must be loaded before PyTorch.
"""

import ctypes
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import gpu_standin

GPUS_PER_MACHINE = 8
_NCCL_COUNTERS = ("num_calls", "num_transfers", "num_empty_transfers", "num_peers")
# A replica group overlaps from its third step on.
_NUM_WARMUP_STEPS = 3


def llama_sizes(num_layers):
    """Return the length of each parameter. With 32 layers, there are 6.7 billion values."""
    layer = [4096 * 4096] * 4 + [11008 * 4096] * 3 + [4096] * 2
    return [32000 * 4096, *layer * num_layers, 4096, 32000 * 4096]


def count(num_gpus, in_groups=False, is_fast=False, num_layers=32, num_steps=1):
    """Return the counts of a step. ``host_s`` has the CPU time of each of ``num_steps``."""
    settings = json.dumps([num_gpus, in_groups, is_fast, num_layers, num_steps])
    with tempfile.TemporaryDirectory() as folder:
        source = Path(__file__).with_name("counting_nccl.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-o", f"{folder}/counting.so", source], check=True)
        variables = os.environ | gpu_standin.variables(folder)
        # Without the stand-in's hook, which would load its own NCCL first.
        paths = [path for path in variables["PYTHONPATH"].split(os.pathsep) if Path(path).name != "hook"]
        variables |= {
            "PYTHONPATH": os.pathsep.join(paths),
            "OMP_NUM_THREADS": "1",
            "STANDIN_MAX_COMPUTED_BYTES": "0",
            # Otherwise, a large group waits for the ids of further roots.
            "TORCH_NCCL_RANKS_PER_ROOT": "65536",
        }
        return json.loads(subprocess.check_output([sys.executable, __file__, settings], env=variables, timeout=600))


def main(num_gpus, in_groups, is_fast, num_layers, num_steps):
    nccl = ctypes.CDLL(f"{os.environ['STANDIN_FOLDER']}/counting.so", ctypes.RTLD_GLOBAL)
    gpu_standin.library.load()
    import counted_steps

    sizes = llama_sizes(num_layers)
    if in_groups:
        rank = counted_steps.Member([size // GPUS_PER_MACHINE for size in sizes], num_gpus // GPUS_PER_MACHINE)
    else:
        rank = counted_steps.Replica(sizes, num_gpus, GPUS_PER_MACHINE, is_fast)

    def totals():
        values = {name: ctypes.c_long.in_dll(nccl, name).value for name in _NCCL_COUNTERS}
        return Counter(values, num_launches=gpu_standin.counters()["launches"])

    def seconds(step):
        start = time.process_time()
        step()
        return time.process_time() - start

    for _ in range(_NUM_WARMUP_STEPS):
        rank.step()
    host_s = [seconds(rank.step) for _ in range(num_steps)]
    before = totals()
    with counted_steps.counting_bytes() as num_bytes:
        rank.step()
    after = totals()
    counts = {name: after[name] - before[name] for name in after} | {"num_peers": after["num_peers"]}
    print(json.dumps({**counts, **num_bytes, "host_s": host_s, "bucket_starts": rank.bucket_starts}), flush=True)
    # The backend's destructor would wait for its peers.
    os._exit(0)


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
