"""The workload as a ``muster.Run`` loop."""

import muster
import torch
import workload
from workload import settings

workload.shrink_muster_buckets()
torch.manual_seed(0)
model = workload.Model()
mesh = workload.shard(model, num_replicas=1) if settings.group_size else None
optimizer = workload.create_optimizer(model)
run = muster.Run(model, optimizer, data_mesh=mesh)
workload.mark("loop")
for step in run.steps(workload.Samples(), settings.batch_size, epochs=1, micro_batch_size=settings.micro_batch_size):
    for batch in step:
        workload.mark("forward")
        model(**batch)["loss"].backward()
    optimizer.step()
    if workload.RUNS_FREELY:
        workload.report_step(run.step, settings.batch_size)
    else:
        workload.end_step()
