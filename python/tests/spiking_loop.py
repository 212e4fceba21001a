"""A small training program with one bad sample. The argument is a JSON object of options."""

import hashlib
import json
import os
import signal
import sys
from collections import defaultdict
from pathlib import Path

import muster
import torch
import torch.nn.functional as F
from muster._plan import launch_plan
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

options = defaultdict(lambda: None, json.loads(sys.argv[1]))
LOSSES = {
    "mse": lambda out, y: F.mse_loss(out[:, 0], y),
    "l1": lambda out, y: F.l1_loss(out[:, 0], y),
    "classes": lambda out, y: F.cross_entropy(out, (y > 0).long()),
    "negative": lambda out, y: F.gaussian_nll_loss(out[:, 0], y, out[:, 1].exp()) - 5,
    "policy": lambda out, y: -(out.log_softmax(1)[:, 0] * y).mean(),
    "tiny": lambda out, y: 1e-7 * F.mse_loss(out[:, 0], y),
}
BODIES = {
    "mlp": lambda: [nn.Linear(8, 16), nn.ReLU()],
    "norm": lambda: [nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU()],
    "conv": lambda: [nn.Unflatten(1, (1, 8)), nn.Conv1d(1, 4, 5), nn.GELU(), nn.Flatten()],
    "attention": lambda: [
        nn.Linear(8, 16),
        nn.Unflatten(1, (2, 8)),
        nn.TransformerEncoderLayer(8, 2, 16, batch_first=True),
        nn.Flatten(),
    ],
}

torch.manual_seed(options["seed"] or 0)
inputs = torch.randn(480, 8)
targets = inputs[:, :3].sum(1) + 0.3 * torch.randn(480)
if options["scale"]:
    # The sample has the wrong unit, and the wrong sign.
    inputs[options["bad"]] *= -options["scale"]
else:
    targets[options["bad"]] = options["label"] or 1000
data = TensorDataset(inputs, targets)
dtype = getattr(torch, options["dtype"] or "float32")
loader = DataLoader(data, 16, shuffle=bool(options["shuffle"]))
model = nn.Sequential(*BODIES[options["body"] or "mlp"](), nn.Linear(16, 2)).to(dtype)


def loss_of(x, y):
    return LOSSES[options["loss"] or "mse"](model(x.to(dtype)).float(), y)


def adam():
    return torch.optim.AdamW(model.parameters(), 0.01)


def train_plain():
    optimizer = adam()
    for number, batch in enumerate(loader, 1):
        if number in options["leave_out"]:
            continue
        optimizer.zero_grad()
        loss_of(*batch).backward()
        optimizer.step()


def kill_once():
    marker = Path("killed")
    if not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def train_run():
    mesh = None
    if launch_plan().is_in_group:
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        mesh = init_device_mesh("cpu", (int(os.environ["WORLD_SIZE"]),))
        fully_shard(model, mesh=mesh)
    optimizer = adam()
    scalers = [torch.amp.GradScaler("cpu", 1.0, 32.0, growth_interval=8)] if options["scaler"] else []
    run = muster.Run(model, optimizer, *scalers, data_mesh=mesh)
    source = (data, 16) if options["dataset"] else (loader,)
    rounds = {"rounds": ("small", "large")} if options["rounds"] else {}
    phases = [run.steps(*source, epochs=1, micro_batch_size=options["micro"], **rounds)]
    if options["phases"]:
        phases.append(run.steps(loader, count=5))
    for number, steps in enumerate(phases):
        for step in steps:
            for batch in step:
                loss = loss_of(*batch) * (1000 if number or step.round == "large" else 1)
                (scalers[0].scale(loss) if scalers else loss).backward()
                if not options["silent"]:
                    run.log(loss=loss)
            if run.step + 1 == options["kill"] and run.is_first:
                kill_once()
            assert str(run.step + 1) != os.environ.get("FAIL_AT")
            if scalers:
                scalers[0].step(optimizer)
                scalers[0].update()
            else:
                optimizer.step()


def train_accelerate():
    from muster.accelerate import Accelerator

    accelerator = Accelerator(shards=4)
    _, optimizer, batches = accelerator.prepare(model, adam(), DataLoader(data, 4))
    for _ in accelerator.epochs(range(1)):
        for batch in batches:
            with accelerator.accumulate(model):
                accelerator.backward(loss_of(*batch))
                optimizer.step()
                optimizer.zero_grad()


def train_lightning():
    from lightning import LightningModule
    from muster.lightning import Trainer

    class Module(LightningModule):
        def training_step(self, batch):
            return loss_of(*batch)

        def configure_optimizers(self):
            return adam()

    module = Module()
    module.model = model
    Trainer(max_epochs=1, logger=False, enable_checkpointing=False, enable_progress_bar=False).fit(module, loader)


def train_transformers():
    from muster.transformers import Trainer
    from transformers import TrainingArguments

    class Module(nn.Module):
        def forward(self, x, labels):
            return {"loss": loss_of(x, labels)}

    module = Module()
    module.model = model
    arguments = TrainingArguments("out", per_device_train_batch_size=16, num_train_epochs=1, save_strategy="no")
    Trainer(module, arguments, train_dataset=[{"x": x, "labels": y} for x, y in data]).train()


globals()[f"train_{options['loop'] or 'run'}"]()
if not launch_plan().is_in_group:
    values = repr([value.tolist() for value in model.state_dict().values()])
    Path("weights").write_text(hashlib.sha256(values.encode()).hexdigest())
