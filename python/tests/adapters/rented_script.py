"""A small language model for the tests of machines with private disks. Its text is next to the script."""

import os
import time
from pathlib import Path

from muster.transformers import Trainer
from transformers import GPT2Config, GPT2LMHeadModel, TrainerCallback, TrainingArguments, set_seed

CONTEXT = 32


class Pace(TrainerCallback):
    """Keeps the job running for as long as the test replaces its workers."""

    def on_step_end(self, args, state, control, **kwargs):
        if os.path.exists(os.environ["SLOW"]):
            # The 300 steps outlast three replacements, each of which may take 120 seconds.
            time.sleep(1.3)


set_seed(0)
text = list(Path("text.txt").read_bytes())
windows = [text[start : start + CONTEXT] for start in range(0, len(text) - CONTEXT, CONTEXT)]
config = GPT2Config(vocab_size=256, n_positions=CONTEXT, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
trainer = Trainer(
    model=GPT2LMHeadModel(config),
    args=TrainingArguments(
        output_dir="out",
        max_steps=300,
        per_device_train_batch_size=6,
        learning_rate=1e-3,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    ),
    train_dataset=[{"input_ids": window, "labels": window} for window in windows],
    callbacks=[Pace()],
    shards=3,
)
trainer.train()
trainer.save_model()
