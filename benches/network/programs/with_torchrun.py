"""The workload with DDP, FSDP2 or HSDP."""

from contextlib import nullcontext
from typing import Any

import torch
import workload
from workload import settings

torch.distributed.init_process_group("gloo")
model: Any = workload.Model()
if settings.group_size:
    workload.shard(model, num_replicas=settings.num_ranks // settings.group_size)
else:
    model = torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=workload.BUCKET_MB)
optimizer = workload.create_optimizer(model)
for _ in range(workload.NUM_STEPS):
    for number in range(settings.num_micro_batches):
        is_last = number + 1 == settings.num_micro_batches
        with nullcontext() if is_last else model.no_sync():
            model(1 + torch.rand(settings.micro_batch_size, 1))["loss"].backward()
    optimizer.step()
    optimizer.zero_grad()
    workload.end_step()
