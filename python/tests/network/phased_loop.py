"""A job that spends its time in transfers, saves and validations: ``phased_loop.py loop|fsdp|trainer STEPS``.

Each process appends its phases to the file ``phases``. ``SAVE_S``, ``VALIDATE_S`` and ``COMPUTE_S`` set their lengths.
"""

import hashlib
import os
import socket
import sys
import time
from pathlib import Path

import muster
import torch
from torch import nn

WIDTH = 700
SAVE_EVERY = 3
VALIDATE_EVERY = 4

kind = sys.argv[1]
num_steps = int(sys.argv[2])


def enter(phase, step):
    with open("phases", "a") as file:
        file.write(f"{socket.gethostname()} {os.getpid()} {phase} {step}\n")
    time.sleep(float(os.environ.get(f"{phase.upper()}_S", 0)))


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))

    def forward(self, inputs, labels):
        return {"loss": nn.functional.mse_loss(self.layers(inputs), labels)}


def write_hash(parameters):
    values = b"".join(parameter.detach().numpy().tobytes() for parameter in parameters)
    Path("hash").write_text(hashlib.sha256(values).hexdigest())


def train_in_loop(mesh=None):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    run = muster.Run(model, optimizer, data_mesh=mesh)
    for step in run.steps(samples, batch_size=12, count=num_steps):
        for batch in step:
            enter("compute", run.step)
            enter("transfer", run.step)
            model(**batch)["loss"].backward()
        optimizer.step()
        if (run.step + 1) % SAVE_EVERY == 0 and run.is_first:
            enter("save", run.step)
            enter("saved", run.step)
        if (run.step + 1) % VALIDATE_EVERY == 0:
            enter("validate", run.step)
        enter("wait", run.step)
    parameters = [parameter.full_tensor() if mesh else parameter for parameter in model.parameters()]
    if run.is_first:
        write_hash(parameters)


def train_sharded():
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (2,))
    fully_shard(model, mesh=mesh)
    train_in_loop(mesh)


def train_with_trainer():
    from muster.transformers import Trainer
    from transformers import TrainingArguments

    class PhasedTrainer(Trainer):
        def compute_loss(self, model, *args, **kwargs):
            for phase in ("compute", "transfer") if model.training else ("validate", "wait"):
                enter(phase, self.state.global_step)
            return super().compute_loss(model, *args, **kwargs)

        def save_model(self, *args, **kwargs):
            enter("save", self.state.global_step)
            super().save_model(*args, **kwargs)
            enter("saved", self.state.global_step)

    arguments = TrainingArguments(
        "out",
        max_steps=num_steps,
        save_steps=SAVE_EVERY,
        eval_strategy="steps",
        eval_steps=VALIDATE_EVERY,
        per_device_train_batch_size=12,
        report_to=[],
        disable_tqdm=True,
        ddp_timeout=int(os.environ.get("DDP_TIMEOUT", 1800)),
    )
    trainer = PhasedTrainer(model, arguments, train_dataset=samples, eval_dataset=samples[:8])
    trainer.train()
    if trainer.is_world_process_zero():
        write_hash(model.parameters())


torch.manual_seed(0)
samples = [{"inputs": row, "labels": row.flip(0)} for row in torch.randn(72, WIDTH)]
model = Model()
{"loop": train_in_loop, "fsdp": train_sharded, "trainer": train_with_trainer}[kind]()
