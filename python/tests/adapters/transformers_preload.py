"""The slow, one-time work of the scripts that use Transformers, which the fork server does in advance."""

import importlib
import tempfile

import transformers

for name in ("transformers.trainer_seq2seq", "peft", "sentence_transformers"):
    importlib.import_module(name)
for name in ("sft", "dpo", "kto", "reward", "grpo"):
    importlib.import_module(f"trl.trainer.{name}_trainer")
for name in ("bert", "t5", "llama"):
    importlib.import_module(f"transformers.models.{name}.modeling_{name}")

# The first save compiles a thousand regular expressions.
transformers.logging.disable_progress_bar()
with tempfile.TemporaryDirectory() as folder:
    config = transformers.GPT2Config(vocab_size=2, n_embd=2, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
    transformers.GPT2LMHeadModel(config).save_pretrained(folder)
