"""Fine-tunes a sentence encoder with in-batch negatives, to find the second half of a sentence from its first half.

Model: sentence-transformers/all-MiniLM-L6-v2 (Apache-2.0). Data: the text in examples/gpt2 (public domain).
"""

import argparse
import re
from pathlib import Path

from datasets import Dataset
from muster.sentence_transformers import SentenceTransformerTrainer
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.evaluation import TranslationEvaluator
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2")
parser.add_argument("--text", type=Path, default=Path(__file__).parents[1] / "gpt2" / "genesis.txt")
parser.add_argument("--steps", type=int, default=20)
parser.add_argument("--output", default="minilm-genesis")
options = parser.parse_args()

sentences = re.split(r"(?<=[.?!])\s+", options.text.read_text(encoding="utf-8").strip())
pairs = [
    {"anchor": " ".join(words[: len(words) // 2]), "positive": " ".join(words[len(words) // 2 :])}
    for words in map(str.split, dict.fromkeys(sentences))
    if len(words) >= 12
]
data = Dataset.from_list(pairs).train_test_split(test_size=0.1, seed=0)
held_out = data["test"].to_dict()

model = SentenceTransformer(options.model)
model.max_seq_length = 32
trainer = SentenceTransformerTrainer(
    model=model,
    args=SentenceTransformerTrainingArguments(
        output_dir=options.output,
        max_steps=options.steps,
        per_device_train_batch_size=16,
        batch_sampler="no_duplicates",
        logging_steps=5,
        eval_on_start=True,
        eval_strategy="steps",
        eval_steps=options.steps,
        save_strategy="no",
        report_to="none",
    ),
    train_dataset=data["train"],
    loss=MultipleNegativesRankingLoss(model),
    evaluator=TranslationEvaluator(held_out["anchor"], held_out["positive"]),
    global_batch_size=32,  # two batches per step, so two ranks have work
)
trainer.train()
trainer.save_model()

if trainer.is_world_process_zero():
    metric = "eval_src2trg_accuracy"
    before, *_, after = (entry[metric] for entry in trainer.state.log_history if metric in entry)
    print(f"result: accuracy={after:.4f} accuracy_before={before:.4f}")
