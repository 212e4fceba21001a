"""A contrastive loop that does its own data parallelism. With ``STOCK``, it is a plain torchrun script.

``FEATURES`` names the variations, separated by commas. The first member writes the final state to result.pt.
"""

import os
from contextlib import nullcontext

import torch
import torch.distributed as dist
import torch.distributed.nn
import torch.nn.functional as F
from faults import Faults
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

FEATURES = set(os.environ["FEATURES"].split(","))
STEPS = int(os.environ.get("STEPS", "6"))
SIZE = int(os.environ["WORLD_SIZE"])
DEVICE = "cuda" if "cuda" in FEATURES else "cpu"
BATCH_SIZE = 24


def own_rows(tensor):
    return tensor.chunk(SIZE)[dist.get_rank()]


def mean_of_own_rows(parameter):
    rows = torch.empty_like(own_rows(parameter))
    dist.reduce_scatter_tensor(rows, parameter.grad)
    return rows / SIZE


def gather_rows(parameter, rows):
    dist.all_gather_into_tensor(parameter.data, rows.clone())


class ScatteringObject:
    """SGD with momentum that is not an ``Optimizer``. It creates the momentum of its own rows in its first step."""

    def __init__(self, parameters):
        self.parameters = list(parameters)
        self.momenta = {}
        self.count = 0

    @torch.no_grad()
    def step(self):
        self.count += 1
        for index, parameter in enumerate(self.parameters):
            gradient = mean_of_own_rows(parameter)
            momentum = self.momenta.setdefault(index, torch.zeros_like(gradient)).mul_(0.9).add_(gradient)
            gather_rows(parameter, own_rows(parameter) - 0.1 / self.count * momentum)

    def state_dict(self):
        return {"momenta": self.momenta, "count": self.count}

    def load_state_dict(self, state):
        self.momenta = state["momenta"]
        self.count = state["count"]


class ScatteringOptimizer(torch.optim.Optimizer):
    """Keeps the momentum of its own rows of each matrix, and the whole momentum of every third vector."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        for index, parameter in enumerate(group["params"]):
            if parameter.dim() > 1:
                gather_rows(parameter, self._update(parameter, own_rows(parameter), mean_of_own_rows(parameter)))
                continue
            owner = index % SIZE
            dist.reduce(parameter.grad, dst=owner)
            if dist.get_rank() == owner:
                parameter.copy_(self._update(parameter, parameter, parameter.grad / SIZE))
            dist.broadcast(parameter.data, src=owner)

    def _update(self, parameter, values, gradient):
        momentum = self.state[parameter].setdefault("momentum", torch.zeros_like(gradient))
        return values - self.param_groups[0]["lr"] * momentum.mul_(0.9).add_(gradient)


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        norm = nn.SyncBatchNorm(12) if "sync" in FEATURES else nn.BatchNorm1d(12)
        self.layers = nn.Sequential(nn.Linear(6, 12, bias=False), norm, nn.Tanh(), nn.Linear(12, 12), nn.Linear(12, 6))
        if "unused" in FEATURES:
            self.unused = nn.Linear(6, 6)
        if "queue" in FEATURES:
            self.register_buffer("queue", torch.zeros(40, 6))
            self.register_buffer("ids", torch.full([1], 1 << 40))

    def forward(self, inputs):
        return F.normalize(self.layers(inputs)).chunk(2)


def compute(rows):
    rows = rows.to(DEVICE)
    with forward.no_sync() if "no_sync" in FEATURES and "STOCK" not in os.environ else nullcontext():
        queries, keys = forward(torch.cat([rows, rows.flip(1)]))
        keys = torch.cat(dist.nn.all_gather(keys))
        if "queue" in FEATURES:
            keys = torch.cat([keys, model.queue])
            model.queue.copy_(keys.detach()[:40])
            model.ids += 1
        labels = own_rows(torch.arange(len(rows) * SIZE, device=DEVICE))
        F.cross_entropy(queries @ keys.T, labels).backward()


def update():
    if "views" in FEATURES:
        for parameter, rows in zip(model.parameters(), views, strict=True):
            rows.grad = mean_of_own_rows(parameter)
    optimizer.step()
    if "views" in FEATURES:
        for parameter, rows in zip(model.parameters(), views, strict=True):
            gather_rows(parameter, rows)
    model.zero_grad()


if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
mesh = init_device_mesh(DEVICE, (SIZE,))
torch.manual_seed(0)
loader = DataLoader(torch.randn(8 * BATCH_SIZE, 6), BATCH_SIZE)
model = forward = Encoder().to(DEVICE)
if "object" in FEATURES:
    optimizer = ScatteringObject(model.parameters())
elif "subclass" in FEATURES:
    optimizer = ScatteringOptimizer(model.parameters())
elif "views" in FEATURES:
    views = [own_rows(parameter.data) for parameter in model.parameters()]
    optimizer = torch.optim.SGD(views, 0.1, momentum=0.9)
else:
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    forward = DistributedDataParallel(
        model,
        bucket_cap_mb=None if "compiled" in FEATURES else 0.0005,
        static_graph="static" in FEATURES,
        gradient_as_bucket_view="bucket_view" in FEATURES,
        find_unused_parameters="unused" in FEATURES,
        broadcast_buffers="local_buffers" not in FEATURES,
    )
    if "hook" in FEATURES:
        # The factor shows in the result whether the hook has run.
        forward.register_comm_hook(
            None, lambda _, bucket: (bucket.buffer().mul_(2), default_hooks.allreduce_hook(None, bucket))[1]
        )
    if "compiled" in FEATURES:
        forward = torch.compile(forward, backend="aot_eager")

if "STOCK" in os.environ:
    for _, batch in zip(range(STEPS), loader, strict=False):
        compute(own_rows(batch))
        update()
else:
    import muster

    faults = Faults(".")
    run = muster.Run(model if "hidden" in FEATURES else forward, optimizer, data_mesh=mesh)
    for step in run.steps(loader, count=STEPS):
        for batch in step:
            faults.reach("forward", run.step)
            compute(batch)
        faults.reach("clip", run.step)
        update()

states = [None] * SIZE
dist.all_gather_object(states, {name: value.cpu() for name, value in model.state_dict().items()})
if dist.get_rank() == 0 and ("STOCK" in os.environ or run.is_first):
    torch.save(states, "result.pt")
dist.destroy_process_group()
