"""Trains one weight with `muster.transformers`. Each step adds a number that callbacks set in three places."""

import time

import torch
import transformers
from kills import kill_point
from muster.transformers import Trainer


class Total(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(()))
        self.bonus = 0

    def forward(self, labels):
        return {"loss": -self.weight * (labels.mean() + self.bonus)}


class Collator:
    level = 0.0

    def __call__(self, rows):
        return {"labels": torch.tensor([row["labels"] + self.level for row in rows])}


class Rows(torch.utils.data.Dataset):
    offset = 0

    def __len__(self):
        return 16

    def __getitem__(self, index):
        return {"labels": self.offset}


class Curriculum(transformers.TrainerCallback):
    def on_train_begin(self, *_, **__):
        self.count = 0
        self.seconds = []
        self.notes = []

    def on_epoch_begin(self, *_, **__):
        self.t0 = time.perf_counter()
        self.count += 1
        trainer.data_collator.level = float(self.count)

    def on_step_begin(self, args, state, control, **_):
        kill_point("begin", state.global_step, state.is_world_process_zero)

    def on_evaluate(self, args, state, control, model, **_):
        model.bonus += 10
        trainer.train_dataset.offset += 100
        self.seconds.append(time.perf_counter() - self.t0)
        if state.is_world_process_zero:
            self.notes.append(state.global_step)


arguments = transformers.TrainingArguments(
    f"runs/{time.time_ns()}",
    per_device_train_batch_size=4,
    optim="sgd",
    learning_rate=1.0,
    max_grad_norm=0,
    lr_scheduler_type="constant",
    eval_strategy="epoch",
    save_strategy="epoch",
    load_best_model_at_end=True,
    report_to="none",
    disable_tqdm=True,
    use_cpu=True,
)
trainer = Trainer(Total(), arguments, Collator(), Rows(), Rows(), callbacks=[Curriculum()])
trainer.train()
print(f"RESULT {trainer.model.weight.item():.0f} {trainer.state.best_model_checkpoint}")
