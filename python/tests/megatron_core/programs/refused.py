"""Prints the errors for programs that would lose Megatron's state."""

import dataclasses
from contextlib import contextmanager

import gpt
import muster
import torch.distributed as dist
from megatron.core.optimizer import get_megatron_optimizer
from megatron_state import MegatronState


class Wrapper:
    def __init__(self, optimizer):
        self.state_dict = optimizer.state_dict
        self.load_state_dict = optimizer.load_state_dict


@contextmanager
def reporting(case):
    try:
        yield
    except (TypeError, ValueError) as error:
        print(f"refused {case}: {error}", flush=True)


args = gpt.parse_arguments()
gpt.initialize(args)
model = gpt.build_model(args)
optimizer = gpt.build_optimizer(args, model)
scheduler = gpt.build_scheduler(args, optimizer)
(distributed,) = optimizer.chained_optimizers
parts = {
    "chained": (model, optimizer),
    "distributed": (model, distributed),
    "inner": (model, distributed.optimizer),
    "unwrapped": (model.module.module, distributed.optimizer),
    "wrapper": (model, Wrapper(optimizer)),
    "model": (model,),
    "scheduler": (*MegatronState([model], optimizer, scheduler).parts, scheduler),
}
for case, own in parts.items():
    with reporting(case):
        muster.Run(*own)

settings = {
    "loss_scale": {"loss_scale": 128.0},
    "fp16": {"fp16": True, "bf16": False},
    "use_distributed_optimizer": {"use_distributed_optimizer": False, "overlap_param_gather": False},
}
for case, changes in settings.items():
    model = gpt.build_model(args)
    other = get_megatron_optimizer(dataclasses.replace(optimizer.config, **changes), [model])
    with reporting(case):
        MegatronState([model], other, scheduler)
dist.destroy_process_group()
