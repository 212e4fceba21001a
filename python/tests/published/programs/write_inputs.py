"""Writes the model and the data files that the programs read."""

import json
from pathlib import Path

import torch
from common import WORDS, sentence
from transformers import BertConfig, BertModel, BertTokenizer

torch.manual_seed(0)
tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *WORDS]
sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
noise = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
BertModel(BertConfig(vocab_size=len(tokens), initializer_range=0.5, **sizes, **noise)).save_pretrained("model")
BertTokenizer(vocab={token: number for number, token in enumerate(tokens)}).save_pretrained("model")

pairs = ({"query": sentence(n), "pos": [sentence(n + 16)], "neg": [sentence(n + 32)]} for n in range(16))
Path("pairs.jsonl").write_text("".join(json.dumps(pair) + "\n" for pair in pairs))
molecules = [
    ("C" * length + group, length + len(group) / 3) for length in range(1, 11) for group in ("", "O", "N", "Cl")
]
Path("molecules.csv").write_text("smiles,target\n" + "".join(f"{text},{value}\n" for text, value in molecules))
