"""The workload as a Transformers script, for both torchrun and ``muster run --adapt``."""

import sys
from typing import Any

import workload
from transformers import Trainer, TrainerCallback, TrainingArguments
from workload import settings


class TakeTurns(TrainerCallback):  # type: ignore[misc]
    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        workload.end_step()


arguments = TrainingArguments(
    "out",
    per_device_train_batch_size=settings.micro_batch_size,
    gradient_accumulation_steps=settings.num_micro_batches,
    max_steps=workload.NUM_STEPS,
    use_cpu=True,
    report_to="none",
    save_strategy="no",
    disable_tqdm=True,
    ddp_find_unused_parameters=False,
    ddp_bucket_cap_mb=workload.BUCKET_MB,
)
trainer = Trainer(workload.Model(), arguments, train_dataset=workload.Samples(), callbacks=[TakeTurns()])
if "muster" in sys.modules:
    workload.shrink_muster_buckets()
trainer.train()
