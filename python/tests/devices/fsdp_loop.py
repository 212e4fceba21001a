"""Trains with FSDP2 on the CPU, a GPU or the simulated device, in replica groups of two or as a torchrun script.

``SETTINGS`` has the options as JSON. The first process prints its measurements after each step.
"""

import hashlib
import json
import os
import signal
import threading
import weakref
from contextlib import nullcontext, suppress
from pathlib import Path

import muster
import torch
import torch.distributed as dist
from muster._groups import buckets
from muster._plan import launch_plan
from muster._reduction import all_reduce, offloading
from simulated_runtime import counters, current_stream, stream
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

SETTINGS = json.loads(os.environ["SETTINGS"])
# Only the simulated device can hold back a copy, or take time.
NEEDS_SIMULATION = "holds_copies" in SETTINGS or "clock" in SETTINGS
DEVICE = SETTINGS.get("device", "sim" if NEEDS_SIMULATION else "cuda")
if DEVICE == "sim":
    import simulated_device
    from simulated_clock import Clock
NUM_STEPS = SETTINGS.get("steps", 3)
NUM_LAYERS = SETTINGS.get("layers", 16)
WIDTH = SETTINGS.get("width", 256)
NUM_PARAMETERS = NUM_LAYERS * WIDTH * WIDTH
# The micro-batches of each member in a step, over all groups. Each has one sample.
NUM_MICRO_BATCHES = SETTINGS.get("micro_batches", 1)


class PeakMemory(TorchDispatchMode):
    """Finds the largest total size of the live storages on the CPU."""

    def __init__(self):
        super().__init__()
        self._storages = weakref.WeakSet()
        self.num_bytes = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if DTensor in types:
            return NotImplemented
        result = func(*args, **(kwargs or {}))
        for tensor in tree_leaves([args, result]):
            if type(tensor) is torch.Tensor:
                self._storages.add(tensor.untyped_storage())
        self.num_bytes = max(self.num_bytes, sum(storage.nbytes() for storage in self._storages))
        return result


class CopyGate:
    """Holds member 0's copies on a side stream until the backward pass has ended. An earlier wait would never end."""

    def __init__(self):
        self.is_open = threading.Event()
        self._has_begun = threading.Event()
        if SETTINGS.get("holds_copies") and dist.get_rank() == 0:
            simulated_device.observers.append(self._on_operation)

    def _on_operation(self, func, args, result):
        if type(result) is torch.Tensor and current_stream() is not stream:
            self._has_begun.set()
            self.is_open.wait()
            if SETTINGS.get("copy_error") and happens_once("copy error"):
                raise RuntimeError(SETTINGS["copy_error"])

    def wait_for_copy(self):
        self._has_begun.wait()

    def close(self):
        self.is_open.clear()
        self._has_begun.clear()


def happens_once(name):
    if dist.get_rank() == 0:
        with suppress(FileExistsError):
            Path(name).touch(exist_ok=False)
            return True
    return False


def backward(batch):
    model(batch.to(DEVICE)).float().square().mean().backward()


def interfere(step):
    """Cause the planned problem in the middle of a reduction, or else while the copy of the state is incomplete."""
    problem = SETTINGS.get("problems", {}).get(str(step))
    if problem is None or not happens_once(f"problem {step}"):
        return
    if problem == "kill in reduction":
        buckets.TensorList.copy_from = lambda vector, values, start: start or os.kill(os.getpid(), signal.SIGKILL)
        return
    gate.wait_for_copy()
    if problem == "raise":
        gate.is_open.set()
        raise ValueError("a planted error")
    rank = int(launch_plan().socket.split("-")[2])
    os.kill(rank if problem == "kill rank" else os.getpid(), signal.SIGKILL)
    threading.Event().wait()


def update(step, is_first, early_buckets=0):
    optimizer.step()
    optimizer.zero_grad()
    if is_first:
        peak_bytes = torch.cuda.max_memory_allocated() if DEVICE == "cuda" else memory.num_bytes
        measurements = {
            "step": step,
            "bytes_per_parameter": peak_bytes / (NUM_PARAMETERS / 2),
            "time": stream.completion_time(),
            "traffic": clock.traffic if clock else {},
            "counters": counters,
            "early_buckets": early_buckets,
        }
        print("step", json.dumps(measurements), flush=True)


def train_in_group():
    run = muster.Run(model, optimizer, data_mesh=mesh["shard"])
    loader = DataLoader(samples.flatten(0, 1), batch_size=2 * NUM_MICRO_BATCHES)
    for step in run.steps(loader, epochs=1, micro_batch_size=1):
        early_buckets = 0
        if SETTINGS.get("changes_moments_early"):
            for state in optimizer.state.values():
                state["exp_avg"].data.mul_(0.5)
        for batch in step:
            if run.is_first:
                print("forward", json.dumps({"step": run.step}), flush=True)
            interfere(run.step)
            backward(batch)
            gate.is_open.set()
            if run.step == SETTINGS.get("changes_gradient_in"):
                model[-1].weight.grad.to_local().data.neg_()
            running = run._loop.backend._column._running
            early_buckets = running.num_started if running else 0
        gate.close()
        if SETTINGS.get("uses_last_batch"):
            assert len(batch) == 1
        update(run.step, run.is_first, early_buckets)


def train_without_muster():
    for step, batches in enumerate(samples):
        for batch in batches.chunk(dist.get_world_size())[dist.get_rank()].split(1):
            backward(batch)
        update(step, dist.get_rank() == 0)


# The buckets are as small, relative to the model, as they are for a large one. This size leaves a short last bucket.
all_reduce._BUCKET_SIZE = 10_000
if SETTINGS.get("is_gpu_full"):
    offloading._memory_limit = lambda device: 0
if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
mesh = init_device_mesh(DEVICE, (dist.get_world_size() // 2, 2), mesh_dim_names=("replicate", "shard"))
torch.manual_seed(0)
samples = torch.randn(NUM_STEPS, 2 * NUM_MICRO_BATCHES, WIDTH)
model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(NUM_LAYERS))).to(DEVICE)
precision = MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.float32)
for module in [*model, model]:
    fully_shard(module, mesh=mesh if mesh.size(0) > 1 else mesh["shard"], mp_policy=precision)
# The default implementation allocates a temporary of the gradient's size, which would hide a further gradient.
optimizer = torch.optim.AdamW(model.parameters(), fused=True)
gate = CopyGate()
memory = PeakMemory()
clock = Clock(NUM_PARAMETERS, num_tokens=1, **SETTINGS["clock"]) if "clock" in SETTINGS else None
with memory if SETTINGS.get("measures_memory") and DEVICE == "cpu" else nullcontext():
    if launch_plan().is_in_group:
        train_in_group()
    else:
        train_without_muster()
if dist.get_rank() == 0:
    weights = b"".join(parameter.detach().to_local().cpu().numpy().tobytes() for parameter in model.parameters())
    print("result", json.dumps({"weights": hashlib.sha256(weights).hexdigest()}), flush=True)
dist.barrier()
dist.destroy_process_group()
