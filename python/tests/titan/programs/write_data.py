"""Writes documents of uneven length, and a word-level tokenizer for them, into the current folder."""

import json
import random
from pathlib import Path

from tokenizers import Tokenizer, models, pre_tokenizers

WORDS = [f"w{number}" for number in range(250)]


def document(generator):
    """Return a text in which each word has three possible successors."""
    numbers = [generator.randrange(len(WORDS))]
    for _ in range(generator.randrange(4, 59)):
        numbers.append((3 * numbers[-1] + generator.randrange(3)) % len(WORDS))
    return " ".join(WORDS[number] for number in numbers)


# The longer jobs read the corpus more than once.
for name, count in (("corpus", 100), ("held_out", 60)):
    generator = random.Random(name)
    Path(f"{name}.jsonl").write_text("".join(json.dumps({"text": document(generator)}) + "\n" for _ in range(count)))

vocabulary = {word: number for number, word in enumerate(["<unk>", "<s>", "</s>", *WORDS])}
tokenizer = Tokenizer(models.WordLevel(vocabulary, "<unk>"))
tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
tokenizer.add_special_tokens(["<s>", "</s>"])
tokenizer.save("tokenizer.json")
Path("tokenizer_config.json").write_text(json.dumps({"bos_token": "<s>", "eos_token": "</s>"}))
