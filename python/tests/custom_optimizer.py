"""An optimizer with every kind of state that Muster stores. As a script, this trains with it and prints a digest."""

import hashlib
import os
import signal
from pathlib import Path

import muster
import torch
from loops import DATA, classify
from muster._serialize import dumps
from muster._tensors.subclasses import flatten
from torch import nn

# As float32 values: a signaling NaN, a NaN with a payload, infinity, a denormal number and negative zero.
PATTERNS = torch.tensor([0x7F800001, -1, 0x7F800000, 1, -(1 << 31)], dtype=torch.int32)


class Quantized(torch.Tensor):
    """8-bit codes with a scale. It supports no operations, so any attempt to use it as a plain tensor fails."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, codes, scale):
        tensor = torch.Tensor._make_wrapper_subclass(cls, codes.shape, device=codes.device)
        tensor.codes = codes
        tensor.scale = scale
        return tensor

    def __tensor_flatten__(self):
        return ["codes", "scale"], None

    @classmethod
    def __tensor_unflatten__(cls, inner, context, shape, strides):
        return cls(**inner)

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        raise NotImplementedError(func)


class LowBitSgd(torch.optim.Optimizer):
    """SGD with stochastically rounded momentum. It has 8 bits, except for the parameters in ``wide``."""

    muster_local = ("table",)

    def __init__(self, parameters, lr, wide=()):
        super().__init__(parameters, {"lr": lr})
        self.wide = set(map(id, wide))
        self.table = None

    def create_state(self, parameter):
        device = parameter.device
        if self.table is None:
            self.table = torch.linspace(0.5, 0.9, 3).to(device)
        codes = torch.zeros_like(parameter, dtype=torch.int16 if id(parameter) in self.wide else torch.int8)
        return {
            "momentum": Quantized(codes, torch.ones((), dtype=torch.float64, device=device)),
            "table": self.table,
            "patterns": PATTERNS.view(torch.uint8).to(device, copy=True),
            "is_odd": torch.zeros(1, dtype=torch.bool, device=device),
            "norms": [torch.ones(1, device=device)],
        }

    @torch.no_grad()
    def step(self):
        count = self.state["count"] = self.state.get("count", 0) + 1
        (group,) = self.param_groups
        for parameter in group["params"]:
            if not (state := self.state[parameter]):
                state.update(self.create_state(parameter))
            codes = state["momentum"].codes
            scale = state["momentum"].scale
            momentum = state["table"][count % 3] * codes * scale + parameter.grad
            scale.copy_(momentum.abs().max() / 126 + 1e-9)
            codes.copy_((momentum / scale + torch.rand(codes.shape).to(codes.device)).floor())
            state["is_odd"] = ~state["is_odd"]
            state["norms"][0] += momentum.norm()
            parameter.sub_(group["lr"] * momentum / state["norms"][0])


def train(device="cpu", dtype=torch.float32, after_update=None):
    """Return the run and its optimizer after eight steps."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 7), nn.Linear(7, 3)).to(device, dtype)
    rate = torch.tensor(0.1)
    optimizer = LowBitSgd(model.parameters(), rate, wide=[model[0].weight])
    run = muster.Run(model, optimizer, shards=4, deterministic=False)
    for step in run.steps(DATA, 8, 4):
        for x, y in step:
            classify(model, x.to(device, dtype), y.to(device)).backward()
        optimizer.step()
        rate.mul_(0.9)
        if after_update:
            after_update(run)
    return run, optimizer


def digest(optimizer):
    """Return a hash of an optimizer's parameters and of their state."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    values = [(parameter, sorted(flatten(optimizer.state[parameter]))) for parameter in parameters]
    return hashlib.sha256(dumps(values)).hexdigest()


def interrupt(run):
    """Kill one process in step 2, and fail the job in step 5 if FAIL is set."""
    if run.step == 2 and run.is_first and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if run.step == 5 and "FAIL" in os.environ:
        run.state["unserializable"] = print


if __name__ == "__main__":
    print("digest", digest(train(after_update=interrupt)[1]), flush=True)
