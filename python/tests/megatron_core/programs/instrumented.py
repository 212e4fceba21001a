"""Runs a script on the example's model, with the settings in ``OVERRIDES`` and the planned kills.

Each rank that saves the model also writes its weights and its optimizer's state to ``rankN.pt``.
"""

import json
import os
import runpy
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from kills import kill_point

sys.path.insert(0, str(Path(__file__).resolve().parents[4] / "examples/megatron"))

import gpt

PLAIN = {name: getattr(gpt, name) for name in ("build_optimizer", "forward_backward", "save_model")}
optimizers = []


def override(name, settings):
    config_type = getattr(gpt, name)
    settings = {key: getattr(torch, value) if key.endswith("dtype") else value for key, value in settings.items()}
    setattr(gpt, name, lambda **options: config_type(**options | settings))
    if settings.get("bf16") is False:
        gpt.Float16Module = lambda config, module: module


def may_kill(point):
    """Kill the last member. The step is the optimizer's, so a process that has restarted knows it too."""
    if dist.get_rank() == dist.get_world_size() - 1:
        states = optimizers[0].chained_optimizers[0].optimizer.state.values()
        kill_point(point, max((int(state["step"]) for state in states if state), default=0))


def build_optimizer(args, model):
    optimizer = PLAIN["build_optimizer"](args, model)
    optimizer.chained_optimizers[0].optimizer.register_step_post_hook(lambda *_: may_kill("update"))
    optimizers.append(optimizer)
    return optimizer


def forward_backward(*arguments):
    loss = PLAIN["forward_backward"](*arguments)
    may_kill("backward")
    return loss


def save_model(model, folder):
    may_kill("save")
    PLAIN["save_model"](model, folder)
    tensors = [*model.parameters()]
    for optimizer in optimizers[0].chained_optimizers:
        for weight in optimizer.get_parameters():
            state = optimizer.optimizer.state[weight]
            tensors += [weight, state["exp_avg"], state["exp_avg_sq"]]
    torch.save([tensor.detach().float().cpu() for tensor in tensors], f"rank{dist.get_rank()}.pt")


for name, settings in json.loads(os.environ["OVERRIDES"]).items():
    override(name, settings)
vars(gpt).update(build_optimizer=build_optimizer, forward_backward=forward_backward, save_model=save_model)
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
