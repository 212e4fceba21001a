"""Trains with TRL or Sentence Transformers without importing Muster. The argument is JSON with the trainer's name."""

import json
import sys
import tempfile

import datasets
import sentence_transformers as sentences
import tokenizers
import torch
import transformers
import trl
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss
from transformers_unchanged import Kills

SETTINGS = {
    "output_dir": "out",
    "use_cpu": True,
    "bf16": False,
    "max_steps": 5,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "optim": "sgd",
    "learning_rate": 0.01,
    "logging_steps": 1,
    "report_to": "none",
}


def save_model(folder):
    words = ["<pad>", "</s>", *map(str, range(30))]
    backend = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: index for index, word in enumerate(words)}, "0"))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    special = {"pad_token": "<pad>", "eos_token": "</s>", "model_input_names": ["input_ids", "attention_mask"]}
    transformers.PreTrainedTokenizerFast(tokenizer_object=backend, **special).save_pretrained(folder)
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = transformers.LlamaConfig(vocab_size=len(words), initializer_range=0.5, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)


def reward(completions, **_):
    return [float(len(text)) for text in completions]


def create_trainer(name, model):
    rows = [{"prompt": f"{n} 1", "chosen": f" {n + 1}" * (1 + n % 4), "rejected": f" {n + 2} 3"} for n in range(21)]
    data = datasets.Dataset.from_list(rows)
    if name == "sft":
        data = data.rename_column("chosen", "completion").remove_columns("rejected")
        return trl.SFTTrainer(model, trl.SFTConfig(**SETTINGS), train_dataset=data)
    if name == "dpo":
        return trl.DPOTrainer(model, args=trl.DPOConfig(**SETTINGS), train_dataset=data)
    if name == "grpo":
        args = trl.GRPOConfig(num_generations=2, max_completion_length=4, **SETTINGS)
        return trl.GRPOTrainer(model, reward, args, train_dataset=data.select_columns("prompt"))
    encoder = sentences.SentenceTransformer(model)
    args = sentences.SentenceTransformerTrainingArguments(**SETTINGS)
    return sentences.SentenceTransformerTrainer(encoder, args, data, loss=MultipleNegativesRankingLoss(encoder))


with tempfile.TemporaryDirectory(dir=".") as folder:
    save_model(folder)
    trainer = create_trainer(json.loads(sys.argv[1])["name"], folder)
    trainer.add_callback(Kills())
    trainer.train()
    if trainer.args.should_save:
        torch.save(trainer.model.state_dict(), "result")
