"""A stock Transformers trainer."""

import sys

import torch
from crash_once import crash_once
from safetensors.torch import save_model
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments


class Crash(TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        if state.global_step == 4:
            crash_once()


torch.manual_seed(0)
model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=8, n_embd=16, n_layer=1, n_head=2))
data = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (128, 8))]
arguments = TrainingArguments(f"{sys.argv[1]}.out", max_steps=8, use_cpu=True, report_to=[], save_strategy="no")
trainer = Trainer(model, arguments, train_dataset=data, callbacks=[Crash()])
trainer.train()
if trainer.is_world_process_zero():
    save_model(model, sys.argv[1])
