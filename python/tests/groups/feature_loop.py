"""Trains on each kind of data, and compares every gradient and metric with an unsharded model: ``FOLDER``."""

import copy
import json
import math
import sys
from pathlib import Path

import muster
import torch
from faults import Faults
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset

NOT_FINITE_STEP = 5
faults = Faults(folder := Path(sys.argv[1]))
mesh = init_device_mesh("cpu", (2,))
inputs = torch.randn(12, 3, 4)
targets = torch.randn(12, 3)
# Every fourth sample has no target, so the loss of some micro-batches is 0/0.
masks = torch.arange(3) < torch.arange(12)[:, None] % 4


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        # The second member's part of `head` is empty.
        self.frozen, self.hidden, self.head, self.unused = (nn.Linear(4, size) for size in (4, 4, 1, 3))
        self.frozen.requires_grad_(False)
        self.late = nn.Parameter(torch.ones(4), requires_grad=False)
        self.register_buffer("shift", torch.zeros(()))

    def forward(self, rows):
        hidden = self.hidden(self.frozen(inputs[rows]) * self.late).tanh()
        outputs = checkpoint(self.head, hidden, use_reentrant=True) if self.training else self.head(hidden)
        return outputs.squeeze(-1) + self.shift


class Rows(IterableDataset):
    def __iter__(self):
        return iter(range(11))


def stream(number, count):
    """The streams end at different steps, and the first is empty."""
    return map(torch.tensor, [[], [[0, 1], [2], [3]], [[4], [5, 6]], [[7]]][number])


def loss_of(model, rows):
    return ((model(rows) - targets[rows]).square() * masks[rows]).sum() / masks[rows].sum()


def unsharded():
    plain.load_state_dict({name: value.full_tensor() for name, value in model.named_parameters()}, strict=False)
    plain.shift.copy_(model.shift)
    plain.late.requires_grad_(model.late.requires_grad)
    plain.zero_grad()
    return plain


def check_step(step):
    """Only the order of float32 sums differs from the unsharded model, so the default tolerances apply."""
    rows = step.gathered["rows"]
    (loss := loss_of(unsharded(), rows)).backward()
    assert step.sums["count"] == step.batch_size == len(rows)
    assert_close(torch.tensor(run.means["loss"]), loss)
    for actual, expected in zip(model.parameters(), plain.parameters(), strict=True):
        if expected.grad is None or run.step == NOT_FINITE_STEP:
            assert actual.grad is None
        else:
            assert_close(actual.grad.full_tensor(), expected.grad)


def compute_metrics(values):
    assert values["rows"].tolist() == list(range(9))
    return {"median": values["outputs"].median()}


model = Model()
plain = copy.deepcopy(model)
fully_shard(model, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
run = muster.Run(model, optimizer, schedule, data_mesh=mesh, not_finite="skip", unfreeze=model.late)
run.evaluate(range(9), lambda rows: {"outputs": model(rows), "rows": rows}, 3, 2, compute_metrics)
phases = {
    "dataset": run.steps(range(12), batch_size=12, epochs=1, micro_batch_size=2),
    "loader": run.steps(DataLoader(range(11), 10, num_workers=1), epochs=1, micro_batch_size=2),
    "iterable": run.steps(DataLoader(Rows(), 6), epochs=1, begin=model.late.requires_grad_),
    "stream": run.steps(muster.Stream(stream), epochs=100),
}
for name, steps in phases.items():
    for step in steps:
        model.shift += 0.125
        for rows in step:
            faults.reach("forward", run.step)
            step.weigh(masks[rows].sum())
            loss = loss_of(model, rows)
            loss.backward()
            if run.step == NOT_FINITE_STEP and step.shard == 1:
                model.hidden.weight.grad.to_local().fill_(math.nan)
            run.log(loss=loss)
            step.add(count=len(rows))
            step.gather(rows=rows)
        faults.reach("clip", run.step)
        check_step(step)
        optimizer.step()
        schedule.step()
        run.state[name] = sorted(run.state.get(name, []) + step.gathered["rows"].tolist())
        if name == "stream" and step.ends_epoch and run.is_first:
            run.stop()
    # A restarted group runs this again for the completed phases.
    if name != "stream":
        model.shift += 1

run.export(folder / "weights.safetensors")
if run.in_first_group:
    assert_close(torch.tensor(run.evaluation["median"]), unsharded()(torch.arange(9)).median())
if run.is_first:
    summary = {"steps": run.step, "shift": model.shift.item(), "rate": schedule.get_last_lr()[0]}
    (folder / "result").write_text(json.dumps(summary | run.state))
