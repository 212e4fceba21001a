"""Fine-tunes Whisper-tiny on Spanish telephone prompts.

The task is shrunk to one speaker, and to prompts of at most 5 seconds, of which 48 are for validation. Whisper pads all
audio to 30 seconds, which is slow on a CPU, so the encoder is frozen and its context is cut to 6 seconds. The cut
itself raises the word error rate (WER), so the fair baseline is the original model: `--context 30 --steps 0` measures
it.

Model: openai/whisper-tiny (Apache-2.0). Data: Asterisk's core sounds, recorded by Allison Smith (CC BY-SA 3.0), from
Debian's packages `asterisk-core-sounds-es` and `asterisk-core-sounds-es-wav`.
"""

import argparse
import gzip
import random
import re
import sys
from pathlib import Path
from typing import Any

import jiwer
import numpy as np
import torch
from muster.transformers import Seq2SeqTrainer
from scipy.io import wavfile
from scipy.signal import resample_poly
from torch.nn.utils.rnn import pad_sequence
from transformers import EvalPrediction, Seq2SeqTrainingArguments, WhisperForConditionalGeneration, WhisperProcessor
from transformers.models.whisper.english_normalizer import BasicTextNormalizer

MODEL = "openai/whisper-tiny"
SOUNDS = Path("/usr/share/asterisk/sounds/es_MX_f_Allison")
TRANSCRIPTS = Path("/usr/share/doc/asterisk-core-sounds-es/core-sounds-es.txt.gz")
RATE, MAX_SECONDS = 16_000, 5
DIGITS = ["cero", "uno", "dos", "tres", "cuatro", "cinco", "seis", "siete", "ocho", "nueve"]

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("--sounds", type=Path, default=SOUNDS, help="the folder of the WAV files")
parser.add_argument("--transcripts", type=Path, default=TRANSCRIPTS)
parser.add_argument("--context", type=int, choices=range(MAX_SECONDS, 31), default=6, metavar="SECONDS")
parser.add_argument("--steps", type=int, default=32, help="0 only evaluates")
parser.add_argument("--output", default="whisper-prompts")
options = parser.parse_args()
if not any(options.sounds.glob("*.wav")):
    sys.exit(f"{options.sounds} has no WAV files; run `apt-get install asterisk-core-sounds-es-wav`, or pass --sounds")
if not options.transcripts.is_file():
    sys.exit(f"{options.transcripts} is missing; run `apt-get install asterisk-core-sounds-es`, or pass --transcripts")

processor = WhisperProcessor.from_pretrained(MODEL, language="spanish", task="transcribe")
model = WhisperForConditionalGeneration.from_pretrained(MODEL).requires_grad_(False)
model.generation_config.language, model.generation_config.task = "spanish", "transcribe"
model.model.decoder.layers.requires_grad_(True)
encoder = model.model.encoder
model.config.max_source_positions = num_positions = 50 * options.context
encoder.embed_positions = torch.nn.Embedding.from_pretrained(encoder.embed_positions.weight[:num_positions].clone())


def spell_digits(text: str) -> str:
    return re.sub(r"\b\d\b", lambda digit: DIGITS[int(digit[0])], text)


def normalize(text: str) -> str:
    """Return the words without case, punctuation and accents, which the transcripts use inconsistently."""
    return " ".join(BasicTextNormalizer(remove_diacritics=True)(spell_digits(text)).split())


prompts = {}  # one recording per text, so that no text is in both sets
for name, text in re.findall(r"^([\w/-]+): *(.+)$", gzip.decompress(options.transcripts.read_bytes()).decode(), re.M):
    path, text = options.sounds / f"{name}.wav", spell_digits(text).strip()
    # Brackets describe tones and silence, and longer numerals do not say what is spoken.
    if path.is_file() and len(text.split()) >= 2 and not re.search(r"[\d\[(<]", text):
        rate, audio = wavfile.read(path)
        if len(audio) <= MAX_SECONDS * rate:
            # The model prepends the first token itself.
            labels = processor.tokenizer(" " + text)["input_ids"][1:]
            prompts[normalize(text)] = {"audio": resample_poly(audio / 32768, RATE, rate), "labels": labels}
samples = random.Random(0).sample(list(prompts.values()), len(prompts))
validation, train = samples[:48], samples[48:]


def collate(batch: list[dict[str, Any]]) -> dict[str, torch.Tensor]:
    audio = [sample["audio"] for sample in batch]
    inputs = processor.feature_extractor(
        audio, sampling_rate=RATE, max_length=options.context * RATE, return_attention_mask=True, return_tensors="pt"
    )
    labels = pad_sequence([torch.tensor(sample["labels"]) for sample in batch], batch_first=True, padding_value=-100)
    return {**inputs, "labels": labels}


def word_error_rate(outputs: EvalPrediction) -> dict[str, float]:
    heard, spoken = (
        processor.batch_decode(np.where(tokens == -100, model.config.pad_token_id, tokens), skip_special_tokens=True)
        for tokens in (outputs.predictions, outputs.label_ids)
    )
    return {"wer": jiwer.wer([normalize(text) for text in spoken], [normalize(text) for text in heard])}


trainer = Seq2SeqTrainer(
    model=model,
    args=Seq2SeqTrainingArguments(
        output_dir=options.output,
        max_steps=options.steps,
        per_device_train_batch_size=8,
        per_device_eval_batch_size=24,
        learning_rate=1e-4,
        warmup_steps=4,
        logging_steps=5,
        eval_on_start=True,
        eval_strategy="steps",
        eval_steps=max(options.steps, 1),
        predict_with_generate=True,
        generation_max_length=32,
        remove_unused_columns=False,
        save_strategy="no",
        report_to="none",
    ),
    train_dataset=train,
    eval_dataset=validation,
    data_collator=collate,
    shards=2,  # the largest number of ranks
    processing_class=processor,
    compute_metrics=word_error_rate,
)
if options.steps == 0:
    print(f"result: wer={trainer.evaluate()['eval_wer']:.4f}")
    sys.exit()
trainer.train()
trainer.save_model()

if trainer.is_world_process_zero():
    before, *_, after = (entry["eval_wer"] for entry in trainer.state.log_history if "eval_wer" in entry)
    print(f"result: wer={after:.4f} wer_before={before:.4f}")
