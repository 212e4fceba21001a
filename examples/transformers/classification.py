"""Fine-tunes DistilBERT to tell the topic of a quotation.

The task is shrunk to four topics with 140 texts each, of which 32 are for validation, and to 32 tokens per text. Only
the top two of the six layers and the head are trained. The head is new, so the accuracy before fine-tuning is that of
chance.

Model: distilbert/distilbert-base-uncased (Apache-2.0). Data: Debian's package `fortunes`, from the BSD fortune
collection of Ken Arnold, Amy A. Lewis and others (BSD license, The Regents of the University of California).
"""

import argparse
import random
import sys
from pathlib import Path

from muster.transformers import Trainer
from transformers import AutoModelForSequenceClassification, AutoTokenizer, EvalPrediction, TrainingArguments, set_seed

MODEL = "distilbert/distilbert-base-uncased"
TOPICS = ["computers", "food", "law", "sports"]

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--data", type=Path, default=Path("/usr/share/games/fortunes"), help="the folder of the topics")
parser.add_argument("--steps", type=int, default=27)
parser.add_argument("--output", default="distilbert-topics")
options = parser.parse_args()
for topic in TOPICS:
    if not (options.data / topic).is_file():
        sys.exit(f"{options.data / topic} is missing; run `apt-get install fortunes`, or pass --data")

set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(MODEL)
model = AutoModelForSequenceClassification.from_pretrained(MODEL, id2label=dict(enumerate(TOPICS)))
model.distilbert.embeddings.requires_grad_(False)
model.distilbert.transformer.layer[:4].requires_grad_(False)

train, validation = [], []
seen: set[tuple[int, ...]] = set()
for label, topic in enumerate(TOPICS):
    texts = (options.data / topic).read_text(encoding="utf-8").removesuffix("\n%\n").split("\n%\n")
    # No text may be in both sets, even after truncation.
    unique = {tuple(tokens) for tokens in tokenizer(texts, truncation=True, max_length=32)["input_ids"]} - seen
    seen |= unique
    samples = [{"input_ids": list(tokens), "label": label} for tokens in random.sample(sorted(unique), 140)]
    validation += samples[:32]
    train += samples[32:]


def accuracy(outputs: EvalPrediction) -> dict[str, float]:
    return {"accuracy": (outputs.predictions.argmax(1) == outputs.label_ids).mean()}


trainer = Trainer(
    model=model,
    args=TrainingArguments(
        output_dir=options.output,
        max_steps=options.steps,
        per_device_train_batch_size=16,
        per_device_eval_batch_size=32,
        learning_rate=3e-4,
        warmup_steps=2,
        logging_steps=5,
        eval_on_start=True,
        eval_strategy="steps",
        eval_steps=options.steps,
        save_strategy="no",
        report_to="none",
    ),
    train_dataset=train,
    eval_dataset=validation,
    shards=2,  # the largest number of ranks
    processing_class=tokenizer,
    compute_metrics=accuracy,
)
trainer.train()
trainer.save_model()

if trainer.is_world_process_zero():
    before, *_, after = (entry["eval_accuracy"] for entry in trainer.state.log_history if "eval_accuracy" in entry)
    print(f"result: accuracy={after:.4f} accuracy_before={before:.4f}")
