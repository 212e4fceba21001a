"""A trainer with its own checkpoints, which divides its loss by the tokens of a whole step, and counts in buffers.

With the argument ``reference``, it computes the same without Muster. It writes ``result.pt``.
"""

import os
import sys
from pathlib import Path

import torch
from torch import nn

NUM_STREAMS = 6
ACCUMULATE = 2
STEPS = 8
# A count that float32 would round.
LARGE = (1 << 24) + 1
CHECKPOINT = Path("checkpoint.pt")


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
        self.register_buffer("bias", torch.zeros(4))
        self.register_buffer("positive", torch.zeros(4), persistent=False)
        self.register_buffer("passes", torch.zeros((), dtype=torch.int64))

    def forward(self, rows):
        self.positive += (rows > 0).sum(0)
        self.passes += LARGE
        return self.layers(rows + self.bias).square().sum()

    def balance(self):
        self.bias += 0.1 * torch.sign(self.positive.mean() - self.positive)
        self.positive.zero_()


class Loader:
    def __init__(self, number, _=None):
        self.number = number
        self.position = 0

    def __iter__(self):
        while True:
            generator = torch.Generator().manual_seed(1000 * self.number + self.position)
            self.position += 1
            yield torch.randn(2 + (self.number + self.position) % 5, 4, generator=generator)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def backward(rows, count):
    losses = []
    for half in rows.chunk(2):
        losses.append(model(half) / count)
        losses[-1].backward()
    return sum(losses).detach()


def write_result(loss):
    state = {name: getattr(value, "full_tensor", value.clone)() for name, value in model.state_dict().items()}
    if os.environ.get("RANK", "0") == "0":
        torch.save({**state, "loss": torch.tensor(loss)}, "result.pt")


def train_plainly():
    streams = [iter(Loader(number)) for number in range(NUM_STREAMS)]
    for _ in range(STEPS):
        batches = [next(stream) for stream in streams for _ in range(ACCUMULATE)]
        optimizer.zero_grad()
        loss = sum(backward(rows, sum(map(len, batches))) for rows in batches)
        model.balance()
        optimizer.step()
    write_result(float(loss))


def train():
    import muster
    from kills import kill_point

    def load():
        print("begin", flush=True)
        if CHECKPOINT.exists() and not run.is_replay:
            saved = torch.load(CHECKPOINT)
            model.load_state_dict(saved["model"])
            # A file may list the settings in another order than a new optimizer does.
            groups = [dict(reversed(group.items())) for group in saved["optimizer"]["param_groups"]]
            optimizer.load_state_dict({**saved["optimizer"], "param_groups": groups})
            run.state["step"] = saved["step"]
            run.start_at(saved["step"], saved["positions"])

    def save():
        if run.state["step"] == 4 and run.step and mesh is None:
            saved = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": 4}
            torch.save({**saved, "positions": list(map(run.stream_position, range(run.num_shards)))}, CHECKPOINT)

    def count(rows):
        kill_point("count", run.step + 1)
        return {"rows": len(rows)}

    counters = [model.positive, model.passes]
    run = muster.Run(model, optimizer, shards=NUM_STREAMS, data_mesh=mesh, reduce="sum", counters=counters)
    assert run.num_shards == NUM_STREAMS
    run.state["step"] = 0
    run.on_first(save, collective=True)
    for step in run.steps(muster.Stream(Loader, counts=count), count=STEPS, accumulate=ACCUMULATE, begin=load):
        num_rows = step.counts["rows"]
        for rows in step:
            kill_point("forward", run.step + 1)
            run.log(loss=backward(rows, num_rows))
        if mesh is not None:
            torch.distributed.all_reduce(model.positive)
        model.balance()
        kill_point("update", run.step + 1, run.is_first)
        optimizer.step()
        run.state["step"] += 1
        if run.in_first_group:
            kill_point("save", run.state["step"])
            save()
    if mesh is not None:
        torch.distributed.all_reduce(model.passes)
    if run.in_first_group:
        write_result(run.means["loss"])


torch.manual_seed(0)
model = Model()
mesh = None
if "fsdp" in sys.argv:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2,))
    fully_shard(model, mesh=mesh)
    model.set_gradient_divide_factor(1)
    model.set_force_sum_reduction_for_comms(True)
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
train_plainly() if "reference" in sys.argv else train()
