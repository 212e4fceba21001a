"""A script whose first rank writes a file before, during and after training, which all ranks then read."""

import os
import time
from pathlib import Path

import torch
import transformers
from accelerate import PartialState
from kills import kill_point
from muster.transformers import Trainer


def share(name):
    if PartialState().is_main_process:
        # A slow write, which a rank that does not wait would overtake.
        time.sleep(0.5)
        kill_point(name, 0)
        Path(name).touch()
    PartialState().wait_for_everyone()
    with open("reads", "a") as file:
        file.write(f"{name} {os.path.exists(name)}\n")


class Line(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        # The ranks make this call different numbers of times.
        PartialState().wait_for_everyone()
        return {"loss": (self.weight - labels).square().mean()}


class Sharing(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 2:
            share("during")

    def on_evaluate(self, args, state, control, **_):
        share("evaluated")


args = transformers.TrainingArguments(
    "out",
    per_device_train_batch_size=2,
    gradient_accumulation_steps=3,
    num_train_epochs=1,
    eval_strategy="epoch",
    save_strategy="no",
    report_to="none",
    disable_tqdm=True,
    use_cpu=True,
)
rows = [{"labels": torch.tensor(1.0)}] * 24
if PartialState().is_main_process:
    # Another rank would enter the block first if it did not wait.
    time.sleep(0.5)
with args.main_process_first(), open("order", "a") as file:
    file.write(f"{PartialState().is_main_process}\n")
share("before")
Trainer(Line(), args, train_dataset=rows, eval_dataset=rows, callbacks=[Sharing()]).train()
share("after")
