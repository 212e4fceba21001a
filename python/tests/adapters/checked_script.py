"""A tiny Transformers script for ``muster check``. Like many published ones, it resumes from its last checkpoint."""

import os

import torch
from muster.transformers import Trainer
from transformers import BertConfig, BertForSequenceClassification, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

torch.manual_seed(0)
samples = [{"input_ids": tokens, "labels": int(tokens[0]) % 2} for tokens in torch.randint(1, 30, (64, 6))]
config = BertConfig(vocab_size=30, hidden_size=16, num_hidden_layers=1, num_attention_heads=2, intermediate_size=16)
arguments = TrainingArguments("out", num_train_epochs=4, eval_strategy="epoch", save_strategy="epoch", report_to=[])
trainer = Trainer(BertForSequenceClassification(config), arguments, train_dataset=samples, eval_dataset=samples[:16])
trainer.train(get_last_checkpoint("out") if os.path.isdir("out") else None)
trainer.save_model()
