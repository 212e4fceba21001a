"""The workload as a ``muster.Run`` loop that does not take turns."""

import muster
import workload
from workload import settings

workload.shrink_muster_buckets()
model = workload.Model()
mesh = workload.shard(model, num_replicas=1) if settings.group_size else None
optimizer = workload.create_optimizer(model)
run = muster.Run(model, optimizer, data_mesh=mesh)
for step in run.steps(workload.Samples(), settings.batch_size, epochs=1, micro_batch_size=settings.micro_batch_size):
    for batch in step:
        model(**batch)["loss"].backward()
    optimizer.step()
    workload.report_step(run.step, settings.batch_size)
