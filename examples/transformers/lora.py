"""Fine-tunes DistilGPT2 with LoRA on the Book of Genesis. Only the import of `Trainer` is specific to Muster."""

import argparse
import math
import re
from pathlib import Path

from muster.transformers import Trainer
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    TrainingArguments,
    set_seed,
)

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--model", default="distilbert/distilgpt2", help="a causal language model: its name or directory")
parser.add_argument("--text", type=Path, default=Path(__file__).parents[1] / "gpt2" / "genesis.txt")
parser.add_argument("--steps", type=int, default=60)
parser.add_argument("--output", default="genesis-lora")
options = parser.parse_args()

# The initial weights of the adapter are random.
set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(options.model)
tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
lora = LoraConfig(r=8, lora_alpha=16, lora_dropout=0.05, task_type="CAUSAL_LM")
model = get_peft_model(AutoModelForCausalLM.from_pretrained(options.model), lora)

sentences = re.split(r"(?<=[.?!])\s+", options.text.read_text(encoding="utf-8").strip())
samples = [{"input_ids": tokens} for tokens in tokenizer(sentences, truncation=True, max_length=64)["input_ids"]]
num_validation = min(64, len(samples) // 10)

trainer = Trainer(
    model=model,
    args=TrainingArguments(
        output_dir=options.output,
        max_steps=options.steps,
        per_device_train_batch_size=8,
        learning_rate=2e-3,
        logging_steps=10,
        eval_strategy="steps",
        eval_steps=20,
        save_steps=20,
        save_total_limit=2,
        load_best_model_at_end=True,
        report_to="none",
    ),
    train_dataset=samples[:-num_validation],
    eval_dataset=samples[-num_validation:],
    data_collator=DataCollatorForLanguageModeling(tokenizer, mlm=False),
    processing_class=tokenizer,
)
trainer.train()
trainer.save_model()
loss = trainer.evaluate()["eval_loss"]

if trainer.is_world_process_zero():
    print(f"validation perplexity: {math.exp(loss):.2f}")
    prompt = tokenizer("And Joseph said unto", return_tensors="pt").to(model.device)
    print(tokenizer.decode(model.generate(**prompt, max_new_tokens=24, pad_token_id=tokenizer.pad_token_id)[0]))
