"""Fine-tunes T5-small to translate program messages into German.

T5 already translates general English into German; fine-tuning teaches it the terms and the style of this domain. The
task is shrunk to messages of one line and at most 24 tokens, of which 96 are for validation. Only the decoder's layers
are trained. sacreBLEU computes chrF and BLEU, from 0 to 100.

Model: google-t5/t5-small (Apache-2.0). Data: the German message catalogue of GNU coreutils, by the German team of the
Translation Project (GPL-3.0-or-later, Free Software Foundation).
"""

import argparse
import random
import sys
from pathlib import Path

import numpy as np
import polib
import sacrebleu
from muster.transformers import Seq2SeqTrainer
from transformers import (
    AutoModelForSeq2SeqLM,
    AutoTokenizer,
    DataCollatorForSeq2Seq,
    EvalPrediction,
    Seq2SeqTrainingArguments,
    set_seed,
)

MODEL = "google-t5/t5-small"
CATALOGUE = Path("/usr/share/locale/de/LC_MESSAGES/coreutils.mo")
MAX_TOKENS = 24

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--data", type=Path, default=CATALOGUE, help="a German gettext catalogue")
parser.add_argument("--steps", type=int, default=20)
parser.add_argument("--output", default="t5-messages")
options = parser.parse_args()
if not options.data.is_file():
    sys.exit(
        f"{options.data} is missing, as in most container images; run `apt-get download coreutils` and"
        f" `dpkg -x coreutils_*.deb coreutils`, and pass --data coreutils{CATALOGUE}"
    )

set_seed(0)
tokenizer = AutoTokenizer.from_pretrained(MODEL)
model = AutoModelForSeq2SeqLM.from_pretrained(MODEL).requires_grad_(False)
model.decoder.block.requires_grad_(True)

# The dict keeps one translation per message, so no message is in both sets.
pairs = {entry.msgid.strip(): entry.msgstr.strip() for entry in polib.mofile(str(options.data)) if entry.msgstr}
samples = []
for english, german in sorted(pairs.items()):
    if "\n" not in english and len(english.split()) >= 3:
        sample = tokenizer(f"translate English to German: {english}", text_target=german)
        tokens = sample["input_ids"], sample["labels"]
        if all(len(side) <= MAX_TOKENS and tokenizer.unk_token_id not in side for side in tokens):
            samples.append(sample)
random.shuffle(samples)
validation, train = samples[:96], samples[96:]
if not train:
    sys.exit(f"{options.data} has only {len(samples)} short messages, and validation needs 96; pass a larger catalogue")


def scores(outputs: EvalPrediction) -> dict[str, float]:
    translations, references = (
        tokenizer.batch_decode(np.where(tokens == -100, tokenizer.pad_token_id, tokens), skip_special_tokens=True)
        for tokens in (outputs.predictions, outputs.label_ids)
    )
    return {
        "chrf": sacrebleu.corpus_chrf(translations, [references]).score,
        "bleu": sacrebleu.corpus_bleu(translations, [references]).score,
    }


trainer = Seq2SeqTrainer(
    model=model,
    args=Seq2SeqTrainingArguments(
        output_dir=options.output,
        max_steps=options.steps,
        per_device_train_batch_size=16,
        per_device_eval_batch_size=48,
        learning_rate=1e-3,
        warmup_steps=2,
        logging_steps=5,
        eval_on_start=True,
        eval_strategy="steps",
        eval_steps=options.steps,
        predict_with_generate=True,
        generation_max_length=MAX_TOKENS + 1,
        save_strategy="no",
        report_to="none",
    ),
    train_dataset=train,
    eval_dataset=validation,
    data_collator=DataCollatorForSeq2Seq(tokenizer),
    shards=2,  # the largest number of ranks
    processing_class=tokenizer,
    compute_metrics=scores,
)
trainer.train()
trainer.save_model()

if trainer.is_world_process_zero():
    before, *_, after = (entry for entry in trainer.state.log_history if "eval_chrf" in entry)
    print(
        f"result: chrf={after['eval_chrf']:.2f} chrf_before={before['eval_chrf']:.2f}"
        f" bleu={after['eval_bleu']:.2f} bleu_before={before['eval_bleu']:.2f}"
    )
