"""An Accelerate script with evaluation, checkpoints and a tracker. Tests edit its text, often at the comments."""

import json
from pathlib import Path

import accelerate
import torch
import torch.nn.functional as F
from kills import kill_point
from muster.accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader


def record(name, value):
    with open(f"{name}.jsonl", "a") as file:
        file.write(json.dumps(value) + "\n")


class Tracker(accelerate.tracking.GeneralTracker):
    name = "file"
    requires_logging_directory = False
    tracker = None

    @accelerate.tracking.on_main_process
    def log(self, values, step):
        record("log", [step, values])


class Average:
    """A moving average that stores its tensors as diffusers' EMAModel does."""

    def __init__(self):
        self.shadow_params = [parameter.detach().clone() for parameter in model.parameters()]
        self.count = 0

    def step(self):
        self.count += 1
        for shadow, parameter in zip(self.shadow_params, model.parameters(), strict=True):
            shadow.lerp_(parameter.detach(), 1 / self.count)

    def swap(self):
        for shadow, parameter in zip(self.shadow_params, model.parameters(), strict=True):
            value = shadow.clone()
            shadow.copy_(parameter.data)
            parameter.data.copy_(value)

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state_dict):
        vars(self).update(state_dict)


def evaluate():
    model.eval()
    seen = []
    losses = []
    for ids, inputs, labels in validation:
        kill_point("evaluation", global_step, accelerator.is_main_process)
        with torch.no_grad():
            own = F.cross_entropy(model(inputs), labels, reduction="none")
        all_ids, all_losses = accelerator.gather_for_metrics((ids, own))
        seen += all_ids.tolist()
        losses.append(all_losses)
    mean = accelerator.reduce(torch.cat(losses).mean(), "mean")
    return {"ids": seen, "loss": mean.item()}


points = torch.randn(50, 4, generator=torch.Generator().manual_seed(0))
rows = [(number, point, int(point.sum() > 0)) for number, point in enumerate(points)]

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2, log_with=Tracker())
torch.manual_seed(1)
model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))
average = Average()
# Unlike Adam, SGD reveals a wrong scale of the gradient.
optimizer = torch.optim.SGD(model.parameters(), 0.2, momentum=0.9)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)
# In three shards, an epoch has four steps. The last is short, and has one partial and one missing batch.
loader = DataLoader(rows[:39], batch_size=2, shuffle=True)
validation = DataLoader(rows[39:], batch_size=3)
model, optimizer, loader, validation, scheduler = accelerator.prepare(model, optimizer, loader, validation, scheduler)
accelerator.register_for_checkpointing(average)
accelerator.register_save_state_pre_hook(lambda *_: kill_point("save", global_step))
if accelerator.is_main_process:
    accelerator.init_trackers("project")
sizes = [len(loader), accelerator.num_processes]
# Before training.
global_step = accelerator.completed_steps
for epoch in accelerator.epochs(range(3)):
    model.train()
    for ids, inputs, labels in loader:
        kill_point("forward", global_step, accelerator.is_main_process)
        record("batches", [global_step, ids.tolist()])
        # Before the batch.
        with accelerator.accumulate(model):
            with accelerator.autocast():
                loss = F.cross_entropy(model(inputs), labels)
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                norm = accelerator.clip_grad_norm_(model.parameters(), 0.4)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            average.step()
            global_step += 1
            losses = accelerator.gather(loss.detach()).tolist()
            total = accelerator.reduce(loss.detach()).item()
            values = {"losses": losses, "total": total, "norm": norm.item(), "lr": scheduler.get_last_lr()}
            accelerator.log(values, step=global_step)
            kill_point("update", global_step, accelerator.is_main_process)
            if global_step % 3 == 0:
                accelerator.save_state(f"step_{global_step}")
        # After the batch.
    metrics = evaluate()
    accelerator.log(metrics, step=global_step)
    if accelerator.is_main_process:
        average.swap()
        kill_point("swapped", global_step)
        record("epochs", [epoch, accelerator.unwrap_model(model)[0].bias.tolist()])
        average.swap()
    # After the epoch.

kill_point("after", global_step, accelerator.is_main_process)
if accelerator.is_main_process:
    tensors = [*accelerator.unwrap_model(model).state_dict().values(), *average.shadow_params]
    result = {"step": global_step, "sizes": sizes, "metrics": metrics, "weights": [each.tolist() for each in tensors]}
    Path("result.json").write_text(json.dumps(result))
# After training.
accelerator.end_training()
