"""A training script for the tests of device-resident state. ``SETTINGS`` is a JSON object with the keys below.

It prints a ``result`` line with the hash of the final model, and a ``step`` line with measurements for each step.
"""

import copy
import hashlib
import json
import os
import pickle
import sys
import threading
from types import SimpleNamespace

import gpu_standin
import muster
import torch
import torch.nn.functional as F
from kills import kill_point
from muster._host.rank import Rank
from muster._reduction import all_reduce, exchange, nccl, overlap, reducer
from muster._reduction.group import Group
from muster._reduction.resident import Resident
from muster._tensors import memory
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

DEFAULTS = {
    # "cuda", "cpu", or "unshared": CPU tensors that Muster treats as on a device, which is faster than "cuda".
    "device": "cuda",
    "width": 24,
    "steps": 12,
    # Whether a small layer has bfloat16 parameters. With "all", the largest one has too.
    "half": False,
    "channels_last": False,
    "optimizer": "adamw",
    "micro_batch_size": None,
    # Whether every third step has the remaining half of a batch.
    "has_short_batches": False,
    # What the inner loop does after its backward pass: "weigh", "backward", "data", "negate" or "nan". With "cycle",
    # each step does another of these or nothing, and none suspends the overlap.
    "late": None,
    "overlaps_on_first": True,
    # If set, each simulated machine has this many ranks, and a loopback address of its own.
    "ranks_per_machine": None,
    # The step from which the process group fails on the first rank.
    "broken_from": None,
    # The step in which NCCL has a network error on rank 1. No abort of that group ever returns.
    "network_error_at": None,
    # The step in which a call to NCCL never returns, on each rank.
    "blocked_call_at": None,
    # The address of a machine that reaches no other from step 3 on. Only its peers see errors.
    "bad_machine": None,
    # What the loop does in step 7: "raise", "raise-in-evaluation", "break", "break-on-one" or "save-optimizer".
    "event": None,
}
settings = SimpleNamespace(**{**DEFAULTS, **json.loads(os.environ.get("SETTINGS", "{}"))})
if settings.device == "unshared":
    settings.device = "cpu"
    memory._HOST_DEVICE_TYPE = "none"
all_reduce._BUCKET_SIZE = 40 * settings.width
if settings.late == "cycle":
    overlap._BACKOFF_STEPS = 0
num_exchanges = num_second_stages = 0
# The all-reduce's thread advances these, at times during a micro-batch. Muster would then take them for cursors into
# the loop's own data, and wait for the GPU to compare that data.
muster_local = ("num_exchanges", "num_second_stages")
faults = gpu_standin.faults()
if settings.ranks_per_machine:
    connect = Group.connect
    Group.connect = lambda group, store, _: connect(
        group, store, f"127.0.0.{1 + group.rank // settings.ranks_per_machine}"
    )


def announce_new_gradient(ready, index, on_gradient=overlap.ReadyBuckets.on_gradient):
    numbers = on_gradient(ready, index)
    if ready.flag == overlap.NEW_GRADIENT:
        report("new gradient")
    return numbers


overlap.ReadyBuckets.on_gradient = announce_new_gradient


def report(kind, **fields):
    sys.stdout.write(f"{kind} {json.dumps(fields)}\n")
    sys.stdout.flush()


def point(name):
    kill_point(name, run.step + 1, run.is_first)


def current_resident():
    return getattr(run._loop.backend, "resident", None)


def install_kill_points():
    transfer = Group.exchange
    execute = Resident.execute
    send = Rank._send
    reduce_scatter = reducer._StageBuffer.reduce_scatter
    is_reducing = False

    def reduce_scatter_with_point(buffer, *arguments):
        global num_second_stages
        if any(buffer in buffers[1:] for buffers in current_resident().exchange._worker.reducer._buffers.values()):
            point("between stages")
            num_second_stages += 1
        reduce_scatter(buffer, *arguments)

    def exchange_with_points(group, outputs, inputs):
        global num_exchanges
        if settings.broken_from is not None and run.step >= settings.broken_from and group.rank == 0:
            group.abort("the network is broken")
        if settings.bad_machine in group.machines and run.step >= 2:
            faults.is_link_broken = group.machines[group.rank] != settings.bad_machine
        transfer(group, outputs, inputs)
        num_exchanges += 1
        if num_exchanges % 3 == 0:
            point("collective")

    def execute_with_points(resident, command):
        nonlocal is_reducing
        point(f"before {command['name']}")
        is_reducing = command["name"] == "reduce"
        response = execute(resident, command)
        point(f"after {command['name']}")
        return response

    def send_with_point(rank, step, result):
        nonlocal is_reducing
        send(rank, step, result)
        if is_reducing:
            # The rank now commits the step. Vary how far it gets.
            is_reducing = False
            for _ in range(os.getpid() % 8):
                os.sched_yield()
            point("commit")

    Group.connect = connect_with_new_links
    Group.exchange = exchange_with_points
    Resident.execute = execute_with_points
    Rank._send = send_with_point
    reducer._StageBuffer.reduce_scatter = reduce_scatter_with_point


def break_link(group):
    faults.is_link_broken = group.rank == 1
    faults.do_aborts_block = True
    nccl._FREE_TIMEOUT_S = 0.5


def connect_with_new_links(group, *arguments, connect=Group.connect, **options):
    faults.is_link_broken = False
    connect(group, *arguments, **options)


def totals():
    counters = gpu_standin.counters()
    return {"bytes": counters["bytes_to_host"] + counters["bytes_to_device"], "waits": counters["waits"]}


class Model(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.conv = nn.Conv2d(2, 4, 2)
        self.norm = nn.BatchNorm1d(16)
        self.hidden = nn.Linear(16, width)
        self.frozen = nn.Linear(width, width).requires_grad_(False)
        self.rare = nn.Linear(width, width)
        self.head = nn.Linear(width, 3)
        self.scale = nn.Parameter(torch.ones(()))

    def forward(self, x):
        x = self.conv(x)
        x = self.hidden(self.norm(x.flatten(1)).to(self.hidden.weight.dtype)).float().tanh()
        x = self.frozen(x * (torch.rand(x.shape) > 0.2).to(x.device) if self.training and is_random else x)
        return self.head(self.rare(x) if run.step % 3 else x) * self.scale


def measure(batch):
    if settings.event == "raise-in-evaluation" and run.step == 8:
        raise OSError("a validation sample is unreadable")
    point("evaluate")
    x, y = (tensor.to(device) for tensor in batch)
    # Muster must undo this.
    model.head.bias.data.add_(1)
    return {"loss": F.cross_entropy(model(x), y)}


def backward(step, x, y):
    late = settings.late
    if late == "cycle":
        late = [None, None, "weigh", "backward", None, "data", "negate", "no weight"][run.step % 8]
    loss = F.cross_entropy(model(x.to(device)), y.to(device))
    point("forward")
    if settings.event == "raise" and run.step == 6:
        raise OSError("a sample is unreadable")
    if late != "weigh":
        step.weigh(0 if late == "no weight" and step.shard % 3 == 2 else 1 + int(y.sum()))
    is_poisoned = late == "nan" and run.step == 6 and step.shard == 1
    (loss * float("nan") if is_poisoned else loss).backward(retain_graph=late == "backward")
    if current_resident() and current_resident().exchange._running:
        measurements["early_buckets"] = current_resident().exchange._running.num_started
        # The all-reduce's thread fills this set before the step ends.
        measurements["buckets_ahead"] = current_resident().exchange._running._sent_ahead
    if not current_resident():
        traffic = step._exchange.traffic()
        measurements["early_bytes"] = traffic.gradient_bytes - traffic.late_bytes
    point("backward")
    if late == "weigh":
        step.weigh(1 + int(y.sum()))
    elif late == "backward":
        (loss / 2).backward()
    elif late == "data":
        model.head.bias.grad.data.mul_(1 + 2**-20)
    elif late == "negate":
        model.head.weight.grad.data.neg_()
    run.log(loss=loss)


def optimizer_bytes():
    tensors = [value for state in optimizer.state.values() for value in state.values()]
    if shards := run._state.optimizer_states[0].shards:
        tensors += [tensor for piece in shards._tensors.values() for tensor in piece.values()]
    return sum(tensor.nbytes for tensor in tensors if torch.is_tensor(tensor))


torch.manual_seed(0)
device = torch.device(settings.device)
is_random = settings.width == DEFAULTS["width"]
data = TensorDataset(torch.randn(90, 2, 3, 3), torch.randint(3, (90,)))
model = Model(settings.width)
if settings.half:
    model.hidden.bfloat16()
if settings.half == "all":
    model.rare.bfloat16()
    model.rare.register_forward_pre_hook(lambda _, inputs: inputs[0].bfloat16())
    model.rare.register_forward_hook(lambda _, inputs, output: output.float())
model.to(device, memory_format=torch.channels_last if settings.channels_last else torch.preserve_format)
average = copy.deepcopy(model.head)
rest = [parameter for name, parameter in model.named_parameters() if not name.startswith("head")]
optimizer = {
    "adamw": lambda: torch.optim.AdamW(rest, 0.01, foreach=False),
    "fused": lambda: torch.optim.AdamW(rest, 0.01, fused=True),
    "adagrad": lambda: torch.optim.Adagrad(rest, 0.05, initial_accumulator_value=0.1, foreach=False),
    "adafactor": lambda: torch.optim.Adafactor(rest, 0.01),
}[settings.optimizer]()
head_optimizer = torch.optim.SGD(model.head.parameters(), 0.05, momentum=0.9, foreach=False)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
run = muster.Run(model, average, optimizer, head_optimizer, schedule, shards=6, not_finite="skip")
run.evaluate(data, measure, 4, batch_size=30)
install_kill_points()
exchange.HAS_GRADIENT_HOOK &= settings.overlaps_on_first or not run.is_first
batches = [DataLoader(data, 36)] if settings.has_short_batches else [data, 36]
for step in run.steps(*batches, count=settings.steps, micro_batch_size=settings.micro_batch_size):
    measurements = {"early_buckets": 0}
    if run.step + 1 == settings.network_error_at:
        break_link(current_resident().exchange.group)
    if run.step + 1 == settings.blocked_call_at and not os.path.exists(f"blocked-{os.environ['MUSTER_RANK_PROCESS']}"):
        open(f"blocked-{os.environ['MUSTER_RANK_PROCESS']}", "w").close()
        faults.do_calls_block = True
        # NCCL's queue is full because a peer has failed, which also makes a rank abort the group.
        threading.Timer(1, current_resident().exchange.group.abort).start()
    for x, y in step:
        backward(step, x, y)
    point("update")
    if settings.event == "break-on-one" and run.step == 6 and run.is_first:
        break
    optimizer.step()
    point("between optimizers")
    head_optimizer.step()
    schedule.step()
    # This needs all parameters, also those that other ranks have updated.
    with torch.no_grad():
        average.weight.lerp_(model.head.weight + model.hidden.weight.float().mean(), 0.1)
    point("after update")
    if settings.event == "save-optimizer" and run.step == 6:
        pickle.dumps(optimizer.state_dict()["state"][1])
    if settings.event == "break" and run.step == 6:
        break
    measurements["buckets_ahead"] = len(measurements.get("buckets_ahead", ()))
    shared_bytes = 512 * os.fstat(run._loop.backend.host.memory_file).st_blocks
    measurements.update(optimizer_bytes=optimizer_bytes(), shared_bytes=shared_bytes, total=totals())
    if current_resident() and current_resident().exchange.group:
        measurements.update(machines=current_resident().exchange.group.machines, second_stages=num_second_stages)
    report("step", step=run.step + 1, pid=os.getpid(), **measurements)

digest = hashlib.sha256()
for tensor in [*model.state_dict().values(), *average.state_dict().values()]:
    digest.update(tensor.cpu().double().contiguous().numpy().tobytes())
report("result", hash=digest.hexdigest()[:16], means=run.means, evaluation=run.evaluation)
