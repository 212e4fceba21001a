"""A small Llama model with a byte-level tokenizer, and data sets of sums, in the formats of the tools."""

import json
import random

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

# This leaves an incomplete batch, round and step in each epoch.
NUM_SAMPLES = 45


def write_model(folder):
    tokens = ["<pad>", "<s>", "</s>", *sorted(pre_tokenizers.ByteLevel.alphabet())]
    backend = Tokenizer(models.BPE({token: index for index, token in enumerate(tokens)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = decoders.ByteLevel()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, pad_token="<pad>", bos_token="<s>", eos_token="</s>")
    tokenizer.save_pretrained(folder)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = LlamaConfig(vocab_size=len(tokens), pad_token_id=0, initializer_range=0.1, **sizes)
    # The value head of a reward model has dropout by default.
    config.summary_dropout_prob = 0.0
    LlamaForCausalLM(config).save_pretrained(folder)


def write_data(folder):
    generator = random.Random(0)
    with open(folder / "sft.jsonl", "w") as sft, open(folder / "dpo.jsonl", "w") as dpo:
        for _ in range(NUM_SAMPLES):
            # Answers of unequal lengths show how a loss is averaged.
            number = generator.randrange(10 ** generator.randint(2, 30))
            question = f"Double {number}."
            print(json.dumps({"instruction": question, "input": "", "output": f"{2 * number}"}), file=sft)
            print(json.dumps({"prompt": question, "chosen": f"It is {2 * number}.", "rejected": "No."}), file=dpo)
    columns = {name: name for name in ("prompt", "chosen", "rejected")}
    index = {"sft": {"file_name": "sft.jsonl"}, "dpo": {"file_name": "dpo.jsonl", "ranking": True, "columns": columns}}
    (folder / "dataset_info.json").write_text(json.dumps(index))
