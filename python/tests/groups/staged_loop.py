"""Compares a pipeline's weighted gradients and metrics with those of the whole model."""

import copy

import muster
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.testing import assert_close
from torch.utils.data import DataLoader

dist.init_process_group("gloo")
position = dist.get_rank()
inputs, targets = torch.randn(2, 8, 4)
plain = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
model = copy.deepcopy(plain[position : position + 1])
pipeline = ScheduleGPipe(PipelineStage(model, position, 2, torch.device("cpu")), 2, F.mse_loss)


def compute(method, rows):
    if position == 0:
        method(inputs[rows])
        return {}
    method(target=targets[rows], losses=(losses := []))
    return {"loss": torch.stack(losses).mean()}


run = muster.Run(model, torch.optim.SGD(model.parameters(), 0.1))
run.evaluate(range(8), lambda rows: compute(pipeline.eval, rows), every=1, batch_size=4)
for step in run.steps(DataLoader(range(8), 8), epochs=1):
    for rows in step:
        run.log(**compute(pipeline.step, rows))
        step.weigh([1, 3][step.shard])
        step.add(count=len(rows))
    first, second = (plain(inputs) - targets).square().view(2, -1).mean(1)
    (loss := (first + 3 * second) / 4).backward()
    assert step.sums == {"count": 8}
    assert_close(torch.tensor(run.means["loss"]), loss)
    assert_close(model[0].weight.grad, plain[position].weight.grad)
assert_close(torch.tensor(run.evaluation["loss"]), (first + second) / 2)
print("the pipeline matches")
