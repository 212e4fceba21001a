"""Runs the `cuda` build of Muster on a machine with stand-in GPUs. tests/runner/gpu.py sets the variables used here."""

import functools
import json
import os
import random
import signal
import tempfile
import threading
from pathlib import Path

from local_cluster import Cluster, wait_until

MUSTER = os.environ.get("MUSTER_CUDA", "")
# Holds the libraries, the kernel cache that all tests share, and the PTX of every kernel that they load.
WORK = Path(os.environ.get("GPU_TEST_DIR", "target/gpu"))
JOBS = Path(__file__).resolve().parent

# A debug build needs up to half a minute to compile one kernel, and a job has hundreds.
TIMEOUT_S = 3600


class Machine(Cluster):
    """A temporary directory and its processes. Leaving the context fails if the stand-in logged a violation."""

    def __init__(self, num_gpus, **variables):
        self.directory = tempfile.TemporaryDirectory(prefix="muster-gpu-")
        self.path = Path(self.directory.name)
        environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("MUSTER_", "CUDA_VISIBLE"))},
            "LD_LIBRARY_PATH": str(WORK / "lib"),
            "MUSTER_STATE": str(self.path / "state"),
            "MUSTER_KERNELS": str(WORK / "kernels"),
            "XDG_CACHE_HOME": str(self.path / "cache"),
            # Workers claim GPUs by UUID, so machines must not share them.
            "STANDIN_MACHINE": str(random.getrandbits(32)),
            "STANDIN_GPUS": str(num_gpus),
            "STANDIN_FAULTS": str(self.path),
            "STANDIN_VIOLATIONS": str(self.path / "violations"),
            "STANDIN_PTX": str(WORK / "ptx"),
            # Lower levels first measure the GPU's peak throughput on gigabytes of data.
            "CUBECL_AUTOTUNE_LEVEL": "full",
            **variables,
        }
        super().__init__([MUSTER], environment, cwd=self.path, detect_ms=5000, timeout_s=TIMEOUT_S)

    def __exit__(self, error_type, error, traceback):
        self.kill()
        self.close(print_logs=error is not None)
        violations = self.path / "violations"
        violations = violations.read_text() if violations.exists() else ""
        self.directory.cleanup()
        assert not violations, violations

    def train(self, job, num_ranks, *settings, detect_ms=5000):
        options = [f"--nproc={num_ranks}", f"--detect-ms={detect_ms}", *(f"--set={s}" for s in settings)]
        return Run(self.spawn("train", JOBS / f"{job}.toml", "--json", *options))

    def inject(self, gpu, fault):
        (self.path / f"{gpu}.{fault}").touch()

    def logs(self):
        return super().logs() + "".join(log.read_text() for log in self.path.rglob("*.log"))


class Run:
    """The events that a process prints for a job."""

    def __init__(self, process):
        self.process = process
        self.events = []
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()

    def read(self):
        for line in self.process.stdout:
            self.events.append(json.loads(line))
            if self.events[-1]["event"] == "finished":
                return

    def of_kind(self, kind):
        return [event for event in self.events if event["event"] == kind]

    def wait_for_step(self, step):
        wait_until(lambda: len(self.of_kind("step")) >= step or not self.reader.is_alive(), timeout_s=TIMEOUT_S)
        assert self.reader.is_alive(), self.events[-3:]

    def kill_rank(self, rank):
        pids = [event["pid"] for event in self.of_kind("rank") if event["rank"] == rank]
        os.kill(pids[-1], signal.SIGKILL)

    def finish(self, state="completed", timeout_s=TIMEOUT_S):
        self.reader.join(timeout_s)
        assert [event["state"] for event in self.of_kind("finished")] == [state], self.events[-3:]
        return self

    def hashes(self):
        return [self.of_kind("finished")[0][name] for name in ("arena_hash", "optimizer_hash", "trace")]

    def losses(self):
        return [event["loss"] for event in self.of_kind("step")]

    def gradient_norms(self):
        return [event["grad_norm"] for event in self.of_kind("step")]

    def world_changes(self):
        """Returns the reasons for all worlds after the first."""
        return [event["reason"] for event in self.of_kind("generation")[1:]]


@functools.cache
def undisturbed(job, *settings):
    """Returns a completed run on one GPU."""
    with Machine(1) as machine:
        return machine.train(job, 1, *settings).finish()
