"""The workload with torchft, and one replica per machine. A missing replica makes the global batch smaller."""

import os
import socket
from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import torch
import torchft
import workload
from torchft.manager import WorldSizeMode
from workload import settings

TIMEOUT = timedelta(seconds=float(os.environ["TIMEOUT_S"]))
HAS_SPARE = bool(os.environ["HAS_SPARE"])

module = workload.Model()
optimizer = workload.create_optimizer(module)


def load_state(state: dict[str, Any]) -> None:
    module.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])


def start_all_reduce(manager: Any, bucket: torch.distributed.GradBucket) -> torch.futures.Future[torch.Tensor]:
    """Start a bucket's all-reduce. Over gloo, torchft's own hook waits for it, and crashes if it times out."""
    all_reduces.append(manager.allreduce(bucket.buffer()))
    started: torch.futures.Future[torch.Tensor] = torch.futures.Future()
    started.set_result(bucket.buffer())
    return started


all_reduces: list[Any] = []
torchft.DistributedDataParallel._comm_hook = staticmethod(start_all_reduce)
store = torch.distributed.TCPStore(socket.gethostname(), 0, is_master=True, wait_for_workers=False)
manager = torchft.Manager(
    pg=torchft.ProcessGroupGloo(timeout=TIMEOUT),
    load_state_dict=load_state,
    state_dict=lambda: {"model": module.state_dict(), "optimizer": optimizer.state_dict()},
    min_replica_size=settings.num_ranks if HAS_SPARE else 1,
    world_size_mode=WorldSizeMode.FIXED_WITH_SPARES if HAS_SPARE else WorldSizeMode.DYNAMIC,
    timeout=TIMEOUT,
    rank=0,
    world_size=1,
    store_addr=socket.gethostname(),
    store_port=store.port,
    replica_id=socket.gethostname(),
    init_sync=False,
)
model = torchft.DistributedDataParallel(manager, module, bucket_cap_mb=workload.BUCKET_MB, gradient_as_bucket_view=True)
while manager.current_step() < workload.NUM_STEPS:
    manager.start_quorum()
    optimizer.zero_grad()
    for number in range(settings.num_micro_batches):
        with nullcontext() if number + 1 == settings.num_micro_batches else model.no_sync():
            model(1 + torch.rand(settings.micro_batch_size, 1))["loss"].backward()
    # After an error, torchft discards the step, and replaces the process group.
    all(all_reduce.wait() for all_reduce in all_reduces)
    all_reduces.clear()
    if manager.should_commit():
        optimizer.step()
        num_samples = manager.num_participants() * settings.batch_size // settings.num_ranks
        workload.report_step(manager.current_step(), num_samples)
