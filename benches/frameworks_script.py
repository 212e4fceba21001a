"""Fine-tune a pretrained model on random words, and report the end of each step. ``frameworks.py`` runs this script."""

import argparse
import importlib
import os
import random
from types import ModuleType
from typing import Any

import datasets
import step_reports
import torch
import transformers
from finetuning_script import NUM_RANKS, reserve_heap_as_muster_does

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
LANGUAGE_MODEL = "distilbert/distilgpt2"
# Each word is one token, so all batches take the same work.
WORDS = ("the", "of", "and", "to", "in", "is", "you", "that", "it", "for", "on", "are", "as", "with", "be", "at")


def report_steps(model: Any, system: str) -> None:
    def on_step(step: int) -> None:
        if system == "stock" and step == 1:
            reserve_heap_as_muster_does(model)

    step_reports.report_steps(model.get_input_embeddings(), on_step)


def import_framework(name: str, system: str) -> ModuleType:
    return importlib.import_module(f"muster.{name}" if system == "muster" else name)


def random_texts(options: argparse.Namespace, **num_words: int) -> datasets.Dataset:
    """Return a dataset with one column for each keyword."""
    rows = range(options.steps * options.batch_size * NUM_RANKS)
    generator = random.Random(0)

    def text(length: int) -> str:
        return "".join(f" {word}" for word in generator.choices(WORDS, k=length))

    return datasets.Dataset.from_dict({name: [text(length) for _ in rows] for name, length in num_words.items()})


def training_arguments(options: argparse.Namespace) -> dict[str, Any]:
    return {
        "output_dir": "out",
        "per_device_train_batch_size": options.batch_size,
        "num_train_epochs": 1,
        "dataloader_drop_last": True,
        "use_cpu": True,
        "bf16": False,
        "save_strategy": "no",
        "report_to": "none",
        "disable_tqdm": True,
    }


def train_with_accelerate(options: argparse.Namespace) -> None:
    """Classify sentence pairs, as in Accelerate's ``nlp_example.py``."""
    accelerator = import_framework("accelerate", options.system).Accelerator(cpu=True)
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model or ENCODER)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(options.model or ENCODER).train()
    report_steps(model, options.system)
    pairs = random_texts(options, first=30, second=31)
    rows = [{**tokenizer(pair["first"], pair["second"]), "labels": index % 2} for index, pair in enumerate(pairs)]
    collator = transformers.DataCollatorWithPadding(tokenizer)
    loader: torch.utils.data.DataLoader[object] = torch.utils.data.DataLoader(
        rows,  # type: ignore[arg-type]
        options.batch_size,
        shuffle=True,
        collate_fn=collator,
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-5)
    scheduler = transformers.get_linear_schedule_with_warmup(optimizer, 0, len(loader))
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    epochs = accelerator.epochs(range(1)) if options.system == "muster" else range(1)
    for _ in epochs:
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch).loss)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()


def train_with_dpo(options: argparse.Namespace) -> None:
    """Train LoRA weights on preferences, as in TRL's ``dpo.py``."""
    import peft
    import trl

    trainer_type = import_framework("trl", options.system).DPOTrainer
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model or LANGUAGE_MODEL)
    tokenizer.pad_token = tokenizer.eos_token
    trainer = trainer_type(
        transformers.AutoModelForCausalLM.from_pretrained(options.model or LANGUAGE_MODEL),
        args=trl.DPOConfig(**training_arguments(options), pad_to_multiple_of=None, ddp_find_unused_parameters=False),
        train_dataset=random_texts(options, prompt=32, chosen=31, rejected=31),
        processing_class=tokenizer,
        peft_config=peft.LoraConfig(r=32, lora_alpha=16, fan_in_fan_out=True, task_type="CAUSAL_LM"),
    )
    report_steps(trainer.model, options.system)
    trainer.train()


def train_with_sentence_transformers(options: argparse.Namespace) -> None:
    """Train on triplets with in-batch negatives, as in Sentence Transformers' ``training_nli_v2.py``."""
    from sentence_transformers import SentenceTransformer, SentenceTransformerTrainingArguments
    from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

    trainer_type = import_framework("sentence_transformers", options.system).SentenceTransformerTrainer
    model = SentenceTransformer(options.model or ENCODER, device="cpu")
    report_steps(model.transformers_model, options.system)
    trainer_type(
        model,
        args=SentenceTransformerTrainingArguments(**training_arguments(options), batch_sampler="no_duplicates"),
        train_dataset=random_texts(options, anchor=14, positive=14, negative=14),
        loss=MultipleNegativesRankingLoss(model),
    ).train()


def main() -> None:
    workloads = {
        "accelerate": train_with_accelerate,
        "dpo": train_with_dpo,
        "sentence-transformers": train_with_sentence_transformers,
    }
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=["muster", "stock"])
    parser.add_argument("workload", choices=list(workloads))
    parser.add_argument("--batch-size", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--model")
    options = parser.parse_args()
    os.environ["MUSTER_GLOBAL_BATCH_SIZE"] = str(NUM_RANKS * options.batch_size)
    transformers.set_seed(0)
    workloads[options.workload](options)


if __name__ == "__main__":
    main()
