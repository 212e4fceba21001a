"""Trains a tiny Llama with GRPO, and writes `result.json`. The argument is a JSON object of options."""

import hashlib
import json
import random
import sys
from pathlib import Path
from types import SimpleNamespace

import datasets
import muster.trl
import peft
import pyarrow.parquet
import tokenizers
import torch
import transformers
import trl
from kills import kill_point
from muster.trl._grpo_data import prompt_seed

VOCABULARY = 8
DEFAULTS = {"stock": False, "args": {}, "trainer": {}, "resume": None, "dropout": 0.0, "refused": []}

options = SimpleNamespace(**{**DEFAULTS, **json.loads(sys.argv[1])})
variations = vars(options)["with"]
library = trl if options.stock else muster.trl


def create_dataset(count):
    generator = random.Random(count)
    rows = []
    for number in range(count):
        text = "".join(f"w{generator.randrange(2, VOCABULARY)} " for _ in range(generator.randint(1, 4)))
        rows.append({"prompt": [{"role": "user", "content": text}] if "chat" in variations else text, "task": number})
    dataset = datasets.Dataset.from_list(rows)
    return dataset.to_iterable_dataset() if "stream" in variations else dataset


def create_model(kind):
    torch.manual_seed(0)
    sizes = {"vocab_size": VOCABULARY, "hidden_size": 8, "intermediate_size": 8, "initializer_range": 0.3}
    sizes.update(num_hidden_layers=1, num_attention_heads=2, num_key_value_heads=2, eos_token_id=1, bos_token_id=None)
    return kind(kind.config_class(num_labels=1, attention_dropout=options.dropout, **sizes))


def high_tokens(completion_ids, trainer_state, log_metric, log_extra, **_):
    kill_point("reward", trainer_state.global_step, trainer_state.is_world_process_zero)
    log_metric("first_token", sum(ids[0] for ids in completion_ids) / len(completion_ids))
    log_extra("length", [len(ids) for ids in completion_ids])
    return [sum(ids) / 8 for ids in completion_ids]


async def short(completion_ids, task, **_):
    return [None if number == 1 else -len(ids) / 4 for ids, number in zip(completion_ids, task, strict=True)]


class Trainer(library.GRPOTrainer):
    _step_of_prompts = None
    _num_prompts = 0

    def compute_loss(self, model, *args, **kwargs):
        kill_point("forward" if model.training else "evaluation", self.state.global_step, self.is_world_process_zero())
        return super().compute_loss(model, *args, **kwargs)

    def _generate_single_turn(self, prompt_ids, *args):
        if options.stock and self.model.training:
            output = self._generate_each_group(prompt_ids, *args)
        else:
            if "same draws" in variations:
                torch.manual_seed(0)
            output = super()._generate_single_turn(prompt_ids, *args)
        if "same draws" in variations:
            # TRL shuffles the completions next.
            torch.manual_seed(0)
        return output

    def _generate_each_group(self, prompt_ids, *args):
        """Give the stock trainer the adapter's draws, through the global generator."""
        if self._step_of_prompts != self.state.global_step:
            self._step_of_prompts = self.state.global_step
            self._num_prompts = 0
        completions = []
        for start in range(0, len(prompt_ids), self.num_generations):
            torch.manual_seed(prompt_seed(self.args.seed, self.state.global_step, self._num_prompts))
            ids, *others = super()._generate_single_turn(prompt_ids[start : start + self.num_generations], *args)
            completions += ids
            self._num_prompts += 1
        return completions, *others


class AfterUpdate(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        kill_point("update", state.global_step, state.is_world_process_zero)


def create_config(changes):
    # A step has three groups of two batches each. An epoch has two steps, and leaves out one prompt.
    settings = {
        "per_device_train_batch_size": 2,
        "per_device_eval_batch_size": 4,
        "gradient_accumulation_steps": 6,
        "num_generations": 4,
        "optim": "sgd",
        "learning_rate": 0.1,
        "save_strategy": "no",
        "bf16": False,
        "gradient_checkpointing": False,
    }
    if "defaults" in variations:
        settings = {}
    settings.update({"max_steps": 3, "max_completion_length": 4, "logging_steps": 1, **changes})
    return library.GRPOConfig("out", use_cpu=True, report_to="none", disable_tqdm=True, **settings)


names = ["<pad>", "<eos>", *(f"w{number}" for number in range(2, VOCABULARY))]
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({name: index for index, name in enumerate(names)}, "<pad>"))
words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>")
tokenizer.chat_template = "{% for message in messages %}{{ message.content }} {% endfor %}"

config = create_config(options.args)
model = create_model(transformers.MixtralForCausalLM if "experts" in variations else transformers.LlamaForCausalLM)
rewards = [high_tokens, short]
arguments = {"train_dataset": create_dataset(7), "processing_class": tokenizer, **options.trainer}
if config.eval_strategy != "no":
    # The stock trainer gives the last batch less weight unless the number of prompts is a multiple of the batch size.
    arguments["eval_dataset"] = create_dataset(4)
if "reward model" in variations:
    rewards.append(create_model(transformers.LlamaForSequenceClassification).eval())
    arguments["reward_processing_classes"] = [None, None, tokenizer]
lora = peft.LoraConfig(r=2, init_lora_weights=False, task_type="CAUSAL_LM")
if "new adapter" in variations:
    arguments["peft_config"] = lora
elif "trained adapter" in variations:
    model = peft.get_peft_model(model, lora)
elif config.beta:
    # TRL loads the reference from the policy's files.
    with config.main_process_first():
        if not Path("model").exists():
            model.save_pretrained("model")
    model = "model"

for changes, extra in options.refused:
    try:
        Trainer(model, rewards, create_config(changes), **arguments, **extra)
    except ValueError as error:
        print("REFUSED", error)

trainer = Trainer(model, rewards, config, callbacks=[AfterUpdate()], **arguments)
trainer.train(options.resume)

if trainer.is_world_process_zero():
    weights = torch.cat([parameter.detach().flatten() for parameter in trainer.model.parameters()])
    files = sorted(Path("out").glob("completions/*"))
    result = {
        "history": trainer.state.log_history,
        "weights": weights.tolist(),
        "digest": hashlib.sha256(weights.numpy().tobytes()).hexdigest(),
        "table": [row for file in files for row in pyarrow.parquet.ParquetFile(file).read().to_pylist()],
    }
    Path("result.json").write_text(json.dumps(result))
