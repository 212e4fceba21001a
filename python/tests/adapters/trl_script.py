"""Trains a tiny Llama with one of TRL's trainers, and writes `result.json`. The argument has the options as JSON."""

import hashlib
import json
import random
import sys
from pathlib import Path
from types import SimpleNamespace

import datasets
import muster.trl
import peft
import tokenizers
import torch
import transformers
import trl
from kills import kill_point

VOCABULARY = 24
DEFAULTS = {"kind": "DPO", "stock": False, "args": {}, "trainer": {}, "resume": None, "reference_seed": 1}

options = SimpleNamespace(**{**DEFAULTS, **json.loads(sys.argv[1])})
variations = vars(options)["with"]
library = trl if options.stock else muster.trl
datasets.disable_progress_bars()


def create_dataset(count):
    generator = random.Random(count)

    def text():
        return "".join(f"w{generator.randrange(2, VOCABULARY)} " for _ in range(generator.randint(1, 6)))

    def row(number):
        if options.kind == "SFT":
            return {"text": text() + text()}
        if options.kind == "KTO":
            # The first batch has no desirable completion, and so lacks some metrics.
            return {"prompt": text(), "completion": text(), "label": number > 2 and number % 3 > 0}
        return {"prompt": text(), "chosen": text(), "rejected": text()}

    dataset = datasets.Dataset.from_list([row(number) for number in range(count)])
    if "files" in variations:
        with args.main_process_first():
            if not Path(f"data-{count}").exists():
                dataset.save_to_disk(f"data-{count}")
        return datasets.load_from_disk(f"data-{count}")
    return dataset.to_iterable_dataset() if "stream" in variations else dataset


def create_model(seed):
    torch.manual_seed(seed)
    sizes = {"vocab_size": VOCABULARY, "hidden_size": 8, "intermediate_size": 8, "initializer_range": 0.3}
    sizes.update(num_hidden_layers=1, num_attention_heads=2, num_key_value_heads=2, eos_token_id=1, bos_token_id=None)
    if options.kind == "Reward":
        return transformers.LlamaForSequenceClassification(transformers.LlamaConfig(num_labels=1, **sizes))
    if "experts" in variations:
        return transformers.MixtralForCausalLM(transformers.MixtralConfig(num_local_experts=3, **sizes))
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes))


class Trainer(getattr(library, f"{options.kind}Trainer")):
    def compute_loss(self, model, *args, **kwargs):
        kill_point("forward" if model.training else "evaluation", self.state.global_step, self.is_world_process_zero())
        return super().compute_loss(model, *args, **kwargs)

    def compute_ref_log_probs(self, *args):
        print("PRECOMPUTING")
        return super().compute_ref_log_probs(*args)


class AfterUpdate(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, model, **_):
        if "changes reference" in variations:
            trl.SyncRefModelCallback.sync_target_model(model, trainer.ref_model, 0.5)
        kill_point("update", state.global_step, state.is_world_process_zero)


# An epoch has a step of three batches, and a step of a full and a short batch.
settings = {
    "per_device_train_batch_size": 3,
    "per_device_eval_batch_size": 3,
    "gradient_accumulation_steps": 3,
    "num_train_epochs": 2,
    "optim": "sgd",
    "learning_rate": 0.1,
    "logging_steps": 2,
    "eval_strategy": "epoch",
    "save_strategy": "no",
    "pad_to_multiple_of": None,
    "bf16": False,
    **options.args,
}
args = getattr(library, f"{options.kind}Config")("out", use_cpu=True, report_to="none", disable_tqdm=True, **settings)
names = ["<pad>", "<eos>", *(f"w{number}" for number in range(2, VOCABULARY))]
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({name: index for index, name in enumerate(names)}, "<pad>"))
words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>")

model = create_model(seed=0)
arguments = dict(options.trainer)
lora = peft.LoraConfig(r=2, init_lora_weights=False, task_type="SEQ_CLS" if options.kind == "Reward" else "CAUSAL_LM")
if "new adapter" in variations:
    arguments["peft_config"] = lora
elif "trained adapter" in variations:
    model = peft.get_peft_model(model, lora)
elif options.kind in ("DPO", "KTO"):
    arguments["ref_model"] = create_model(options.reference_seed)
if "declares reference" in variations and not options.stock:
    arguments["unfreeze"] = arguments["ref_model"]
trainer = Trainer(
    model,
    args=args,
    train_dataset=create_dataset(14),
    eval_dataset=create_dataset(5),
    processing_class=tokenizer,
    callbacks=[library.BEMACallback()] if "BEMA" in variations else [],
    **arguments,
)
# This runs after the callback that synchronizes the reference model.
trainer.add_callback(AfterUpdate())
trainer.train(options.resume)

if trainer.is_world_process_zero():
    weights = torch.cat([parameter.detach().flatten() for parameter in trainer.model.parameters()])
    digest = hashlib.sha256(weights.numpy().tobytes()).hexdigest()
    result = {"history": trainer.state.log_history, "weights": weights.tolist(), "digest": digest}
    Path("result.json").write_text(json.dumps(result))
