"""Runs FlagEmbedding's command for fine-tuning an encoder, with any further arguments."""

import runpy
import sys

import transformers
from common import save

train = transformers.Trainer.train


def train_and_save(trainer, *args, **kwargs):
    output = train(trainer, *args, **kwargs)
    save(trainer.model)
    return output


transformers.Trainer.train = train_and_save
data = ["--model_name_or_path", "model", "--train_data", "pairs.jsonl", "--train_group_size", "2"]
steps = ["--per_device_train_batch_size", "2", "--num_train_epochs", "2", "--learning_rate", "1e-3", "--use_cpu"]
sys.argv[1:1] = [*data, *steps, "--output_dir", "out", "--report_to", "none", "--save_strategy", "no"]
runpy.run_module("FlagEmbedding.finetune.embedder.encoder_only.base", run_name="__main__")
