"""Compare the peak memory of large fine-tuning jobs under torchrun and under `muster run --adapt`.

    PYTHONPATH=python:tests/gpu/pytorch python benches/recipe_memory.py MUSTER [JOB ...]

The jobs run on the stand-in for PyTorch's CUDA libraries, whose large tensors have no values. PyTorch's own allocator
counts the device memory. Host memory is the proportional set size of all processes. A run ends after its sixth step, so
that it writes no checkpoint, and its waits for the device are those of that step.

The ratios for 8 and 1,024 GPUs add calculated buffers to both peaks: NCCL's, and for replica groups those of the
all-reduce between them. FSDP2 then has a group on each machine, and the stock job is HSDP.
"""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import gpu_standin
from gpu_standin.nccl_memory import Communicator
from muster._reduction.nccl import MAX_CHANNELS
from report.tables import format_header, format_row
from turns import descendants, host_bytes

PROGRAM = Path(__file__).with_name("peers") / "llama_trainer.py"
# Muster makes extra checks in the first four steps.
LAST_STEP = 6
POLL_INTERVAL_S = 0.5
GIB = 1 << 30
GPUS_PER_MACHINE = 8
CLUSTER_SIZES = (8, 1024)
# Two buckets of the largest size.
GROUP_BUFFER_BYTES = 512 << 20


class Job(NamedTuple):
    arguments: tuple[str, ...]
    num_gpus: int
    muster_options: tuple[str, ...] = ()


# The shadow copies of a lone group would need more host memory than a development machine has.
IN_GROUP = ("--group-size=4", "--no-shadows")
JOBS = {
    "8B-lora": Job(("8B", "lora"), num_gpus=2),
    "1B-full": Job(("1B", "full"), num_gpus=2),
    "8B-fsdp": Job(("8B", "fsdp"), num_gpus=4, muster_options=IN_GROUP),
    "8B-fsdp-bf16": Job(("8B", "fsdp-bf16"), num_gpus=4, muster_options=IN_GROUP),
}


class Result(NamedTuple):
    allocated_bytes: int
    reserved_bytes: int
    host_bytes: int
    waits: int
    cpu_s: float


def read_steps(log: Path, step: int) -> dict[int, dict[str, Any]]:
    """Return the measurements of a step, by process."""
    records = map(json.loads, re.findall(r"measured (\{.*\})\n", log.read_text(errors="replace")))
    return {record["pid"]: record for record in records if record["step"] == step}


def measure(command: list[str], num_gpus: int) -> Result:
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "log")
        variables = os.environ | gpu_standin.variables(folder)
        variables |= {"STANDIN_MAX_COMPUTED_BYTES": str(1 << 18), "MUSTER_STATE": folder, "OMP_NUM_THREADS": "1"}
        variables["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, variables["PYTHONPATH"].split(os.pathsep)))
        with log.open("w") as output:
            launcher = subprocess.Popen(command, cwd=folder, env=variables, stdout=output, stderr=output)
        peak_host_bytes = 0
        try:
            while len(last := read_steps(log, LAST_STEP)) < num_gpus:
                if launcher.poll() is not None:
                    sys.exit(f"{' '.join(command)} has failed:\n{log.read_text()[-8000:]}")
                peak_host_bytes = max(peak_host_bytes, host_bytes(launcher.pid))
                time.sleep(POLL_INTERVAL_S)
        finally:
            for pid in descendants(launcher.pid):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            launcher.wait()
        previous = read_steps(log, LAST_STEP - 1)
    return Result(
        allocated_bytes=max(record["allocated_bytes"] for record in last.values()),
        reserved_bytes=max(record["reserved_bytes"] for record in last.values()),
        host_bytes=peak_host_bytes,
        waits=max(last[pid]["waits"] - previous[pid]["waits"] for pid in last),
        cpu_s=max(last[pid]["cpu_s"] - previous[pid]["cpu_s"] for pid in last),
    )


def buffer_bytes(job: Job, num_gpus: int) -> tuple[int, int]:
    """Return the buffers of the stock job and of Muster's that a run on few GPUs does not count."""
    num_machines = num_gpus // GPUS_PER_MACHINE
    spans_machines = num_machines > 1
    if job.muster_options != IN_GROUP:
        local = Communicator(num_ranks=GPUS_PER_MACHINE, spans_machines=False, max_ctas=MAX_CHANNELS)
        remote = Communicator(num_ranks=num_gpus, spans_machines=True, max_ctas=MAX_CHANNELS)
        transfers = local.transfer_bytes(num_local_peers=GPUS_PER_MACHINE - 1, num_remote_peers=0)
        transfers += remote.transfer_bytes(num_local_peers=0, num_remote_peers=num_machines - 1)
        return Communicator(num_ranks=num_gpus, spans_machines=spans_machines).ring_bytes(), transfers
    within = Communicator(num_ranks=GPUS_PER_MACHINE, spans_machines=False).ring_bytes()
    if not spans_machines:
        return within, within
    column = Communicator(num_ranks=num_machines, spans_machines=True, max_ctas=MAX_CHANNELS)
    between = GROUP_BUFFER_BYTES + column.transfer_bytes(num_local_peers=0, num_remote_peers=num_machines - 1)
    return within + Communicator(num_ranks=num_machines, spans_machines=True).ring_bytes(), within + between


def compare(muster: str, name: str, accumulate: int) -> str:
    job = JOBS[name]
    program = [str(PROGRAM.resolve()), *job.arguments, f"--accumulate={accumulate}"]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    stock = measure([*torchrun, f"--nproc-per-node={job.num_gpus}", *program], job.num_gpus)
    launcher = [muster, "run", "--adapt", f"--nproc={job.num_gpus}", "--detect-ms=20000", *job.muster_options]
    adapted = measure([*launcher, "--", sys.executable, *program], job.num_gpus)
    buffers = [buffer_bytes(job, num_gpus) for num_gpus in CLUSTER_SIZES]
    return format_row(
        name,
        accumulate,
        f"{stock.allocated_bytes / GIB:.1f} / {adapted.allocated_bytes / GIB:.1f}",
        f"{adapted.allocated_bytes / stock.allocated_bytes:.2f}",
        *(f"{(adapted.allocated_bytes + own) / (stock.allocated_bytes + other):.2f}" for other, own in buffers),
        f"{stock.reserved_bytes / GIB:.1f} / {adapted.reserved_bytes / GIB:.1f}",
        f"{stock.host_bytes / GIB:.1f} / {adapted.host_bytes / GIB:.1f}",
        f"{stock.waits} / {adapted.waits}",
        f"{stock.cpu_s:.2f} / {adapted.cpu_s:.2f}",
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("muster", type=os.path.abspath, help="the binary")
    parser.add_argument("jobs", nargs="*", metavar="JOB", default=list(JOBS), help=", ".join(JOBS))
    parser.add_argument("--accumulate", type=int, nargs="+", default=[1, 2], help="the micro-batches per step")
    options = parser.parse_args()
    print("Each pair is stock / Muster.\n")
    columns = ["allocated GiB", "ratio", *(f"on {size:,} GPUs" for size in CLUSTER_SIZES)]
    columns += ["reserved GiB", "host GiB", "waits per step", "CPU seconds per step"]
    print(format_header("job", "micro-batches", *columns))
    for name in options.jobs:
        for accumulate in options.accumulate:
            print(compare(options.muster, name, accumulate), flush=True)


if __name__ == "__main__":
    main()
