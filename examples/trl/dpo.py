"""Teaches DistilGPT2 to prefer the true ending of a sentence from Genesis, with DPO and LoRA.

Only the import from `muster.trl` is specific to Muster.
"""

import argparse
import random
import re
from pathlib import Path

from datasets import Dataset
from muster.trl import DPOConfig, DPOTrainer
from peft import LoraConfig

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", default="distilbert/distilgpt2", help="a causal language model: its name or directory")
parser.add_argument("--text", type=Path, default=Path(__file__).parents[1] / "gpt2" / "genesis.txt")
parser.add_argument("--steps", type=int, default=20)
parser.add_argument("--output", default="genesis-dpo")
options = parser.parse_args()

# The rejected ending has the same words in a random order. Every rank must build the same pairs.
generator, pairs = random.Random(0), []
for sentence in re.split(r"(?<=[.?!])\s+", options.text.read_text(encoding="utf-8")):
    words = sentence.split()
    if 10 <= len(words) <= 16:
        ending = [f" {word}" for word in words[5:]]
        shuffled = generator.sample(ending, len(ending))
        pairs.append({"prompt": " ".join(words[:5]), "chosen": "".join(ending), "rejected": "".join(shuffled)})
dataset = Dataset.from_list(pairs).train_test_split(test_size=0.1, seed=0)

trainer = DPOTrainer(
    model=options.model,
    args=DPOConfig(
        output_dir=options.output,
        max_steps=options.steps,
        per_device_train_batch_size=2,
        # Each batch of a step can run on another rank.
        gradient_accumulation_steps=2,
        learning_rate=1e-3,
        logging_steps=5,
        eval_strategy="steps",
        eval_steps=10,
        # TRL's defaults for these two are slow on a CPU.
        bf16=False,
        pad_to_multiple_of=None,
        report_to="none",
    ),
    train_dataset=dataset["train"],
    eval_dataset=dataset["test"],
    peft_config=LoraConfig(r=8, lora_alpha=16, task_type="CAUSAL_LM"),
)
trainer.train()
trainer.save_model()
