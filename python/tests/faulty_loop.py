"""A training loop for test_ranks.py. FAULTS lists the faults to inject at step 6, once per working directory."""

import hashlib
import json
import math
import os
import signal
import time

import muster
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

FAULTS = os.environ.get("FAULTS", "").split()
SETTINGS = json.loads(os.environ.get("SETTINGS", "{}"))


def record(event, **fields):
    with open("records.jsonl", "a") as file:
        file.write(json.dumps({"event": event, **fields}) + "\n")


def is_due(fault):
    return fault in FAULTS and run.step == 6


def triggers_once(fault):
    if not is_due(fault) or not run.is_first or os.path.exists(fault):
        return False
    os.mkdir(fault)
    return True


class Centered(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.register_buffer("center", torch.zeros(4))

    def forward(self, x):
        self.center = 0.9 * self.center + 0.1 * x.mean(0)
        return super().forward(x - self.center)


def main():
    for step in run.steps(data, 8, SETTINGS.get("epochs", 3)):
        # In PyTorch 1, this writes zeros to the previous step's gradients.
        optimizer.zero_grad(set_to_none=False)
        if is_due("break-before") or (is_due("break-before-on-one") and run.is_first):
            break
        for x, y in step:
            if triggers_once("kill"):
                os.kill(os.getpid(), signal.SIGKILL)
            if is_due("kill-all") and not os.path.exists(marker := f"killed-{run.is_first}"):
                os.mkdir(marker)
                os.kill(os.getpid(), signal.SIGKILL)
            if triggers_once("raise"):
                raise OSError("a sample is unreadable")
            loss = F.cross_entropy(model(x), y, weights)
            (loss * math.nan if is_due("nan") else loss).backward()
            step.weigh(weights[y].sum())
            step.add(count=len(y))
            run.log(loss=loss)
        optimizer.step()
        if is_due("raise-in-update"):
            raise KeyError("a logging mistake")
        schedule.step()
        run.state["count"] += step.sums["count"]
        if run.is_first and is_due("diverge"):
            run.state["count"] = 0
        if triggers_once("kill-in-update"):
            os.kill(os.getpid(), signal.SIGKILL)
        if abs(run.step - 6) < run.state["best"]:
            run.state["best"] = abs(run.step - 6)
            run.export("best.safetensors")
        if is_due("stop") or (is_due("stop-on-one") and not run.is_first):
            run.stop()
        if is_due("break"):
            break


def compute_metrics(outputs):
    if "stop-in-evaluation" in FAULTS and run.is_first:
        run.stop()
    return {"step": run.step, "classes": len(outputs["y"].unique())}


if "slow-start" in FAULTS:
    time.sleep(2.1)
torch.manual_seed(0)
data = TensorDataset(torch.randn(32, 4) + 1, torch.randint(3, (32,)))
weights = torch.tensor([1.0, 0.3, 4.0])
model = Centered()
optimizer = torch.optim.AdamW(model.parameters(), SETTINGS.get("lr", 0.01))
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
run = muster.Run(model, optimizer, schedule, shards=4)
run.state.update(best=math.inf, count=0)
run.evaluate(data, lambda batch: {"y": batch[1]}, 5, 7, compute_metrics)
record("start", is_first=run.is_first)
main()
if "kill-after-loop" in FAULTS and run.is_first and not os.path.exists("kill-after-loop"):
    os.mkdir("kill-after-loop")
    os.kill(os.getpid(), signal.SIGKILL)
run.export("final.safetensors")
digest = hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())).hexdigest()
record("end", step=run.step, digest=digest, state=run.state, evaluation=run.evaluation, lr=schedule.get_last_lr()[0])
