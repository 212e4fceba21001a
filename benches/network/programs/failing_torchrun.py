"""The workload with DDP and asynchronous checkpoints. It keeps its global batch on any number of ranks."""

import copy
import os
import threading
import time
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import workload
from workload import settings

CHECKPOINT = Path(os.environ["CHECKPOINT"])
# A checkpoint is in a local folder, but takes as long as it would over the link.
TRANSFER_S = float(os.environ["TRANSFER_S"])


def save(state: dict[str, Any]) -> None:
    time.sleep(TRANSFER_S)
    partial = CHECKPOINT.with_suffix(".partial")
    torch.save(state, partial)
    partial.replace(CHECKPOINT)


torch.distributed.init_process_group("gloo", timeout=timedelta(seconds=30))
rank = torch.distributed.get_rank()
module = workload.Model()
optimizer = workload.create_optimizer(module)
first_step = 0
if CHECKPOINT.exists():
    saved = torch.load(CHECKPOINT)
    time.sleep(TRANSFER_S)
    module.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first_step = saved["step"]
model: Any = torch.nn.parallel.DistributedDataParallel(module, bucket_cap_mb=workload.BUCKET_MB, init_sync=False)
micro_batches = range(rank, settings.batch_size // settings.micro_batch_size, torch.distributed.get_world_size())
saving = threading.Thread()
for step in range(first_step, workload.NUM_STEPS):
    for number in micro_batches:
        with nullcontext() if number == micro_batches[-1] else model.no_sync():
            model(1 + torch.rand(settings.micro_batch_size, 1))["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()
    workload.report_step(step + 1, settings.batch_size)
    if step == first_step:
        # The ranks start at different times, so the first step needs the longer timeout.
        torch.distributed.distributed_c10d._set_pg_timeout(timedelta(seconds=float(os.environ["TIMEOUT_S"])))
    if rank == 0 and not saving.is_alive():
        state = {"model": module.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}
        saving = threading.Thread(target=save, args=[copy.deepcopy(state)], daemon=True)
        saving.start()
