"""Trains a tiny model on sequences of unequal length. Its argument is a JSON object; see `DEFAULTS`."""

import hashlib
import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import torch
import transformers
from kills import kill_point
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import get_last_checkpoint

DEFAULTS = {
    "stock": False,
    # gpt2, lora, bert, t5 or sft.
    "model": "gpt2",
    "dropout": 0.0,
    # Further `TrainingArguments`, and arguments of the trainer and of `train`.
    "args": {},
    "trainer": {},
    "train": {},
    # Names of the callbacks below, and of the variations that the code tests for.
    "callbacks": [],
    "with": [],
}
options = SimpleNamespace(**{**DEFAULTS, **json.loads(sys.argv[1])})
variations = getattr(options, "with")

if options.stock:
    from transformers import Seq2SeqTrainer, Trainer
else:
    from muster.transformers import Seq2SeqTrainer, Trainer, TrainerMixin

VOCABULARY = 32
rows = [{"input_ids": [(start + i) % 30 + 2 for i in range(3 + start * 7 % 13)]} for start in range(71)]


def create_model():
    torch.manual_seed(0)
    p = options.dropout
    shared = {"vocab_size": VOCABULARY, "pad_token_id": 0, "eos_token_id": 1}
    if options.model == "bert":
        sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
        config = transformers.BertConfig(**sizes, hidden_dropout_prob=p, attention_probs_dropout_prob=p, **shared)
        return transformers.BertForSequenceClassification(config)
    if options.model == "t5":
        sizes = {"d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
        config = transformers.T5Config(**sizes, dropout_rate=p, decoder_start_token_id=0, **shared)
        return transformers.T5ForConditionalGeneration(config)
    sizes = {"n_positions": 32, "n_embd": 16, "n_layer": 1, "n_head": 2}
    config = transformers.GPT2Config(**sizes, resid_pdrop=p, embd_pdrop=p, attn_pdrop=p, bos_token_id=1, **shared)
    model = transformers.GPT2LMHeadModel(config)
    if options.model == "lora":
        import peft

        lora = peft.LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True, task_type="CAUSAL_LM")
        return peft.get_peft_model(model, lora)
    return model.to(torch.bfloat16) if "bf16 weights" in variations else model


def collate(samples):
    labels = pad_sequence([torch.tensor(sample["input_ids"]) for sample in samples], True, -100)
    batch = {"input_ids": labels.clamp(min=0), "attention_mask": (labels >= 0).long(), "labels": labels}
    return {**batch, "labels": labels[:, 0] % 2} if options.model == "bert" else batch


def compute_metrics(outputs):
    """Return a metric that depends on every prediction and on their order."""
    predictions = torch.as_tensor(outputs.predictions).reshape(len(outputs.label_ids), -1).clamp(min=0)
    return {"checksum": float(predictions.sum(1).double() @ torch.arange(len(predictions)).double())}


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


class Events(transformers.TrainerCallback, ExportableState):
    """Records the order of events."""

    def __init__(self):
        self.events = []

    def state(self):
        return {"args": {}, "attributes": {"events": self.events}}


for name in (
    "epoch_begin",
    "step_begin",
    "pre_optimizer_step",
    "optimizer_step",
    "step_end",
    "log",
    "evaluate",
    "save",
    "epoch_end",
):
    setattr(
        Events,
        f"on_{name}",
        lambda self, _, state, *__, name=name, **___: self.events.append(f"{name} {state.global_step}"),
    )


class Kills(transformers.TrainerCallback):
    def on_optimizer_step(self, args, state, control, **_):
        kill_point("update", state.global_step + 1, state.is_world_process_zero)

    def on_evaluate(self, args, state, control, **_):
        kill_point("on_evaluate", state.global_step, state.is_world_process_zero)

    def on_save(self, args, state, control, **_):
        kill_point("on_save", state.global_step, state.is_world_process_zero)
        if state.is_world_process_zero:
            Path(f"announced-{state.global_step}").touch()


class Tracker(transformers.PrinterCallback):
    """Stands in for an integration, and does not check the rank itself."""

    def on_train_begin(self, args, state, control, **_):
        self.file = open("tracker", "a", buffering=1)  # noqa: SIM115
        self.file.write("open\n")

    def on_log(self, args, state, control, logs, **_):
        if "loss" in logs:
            self.file.write(f"{state.global_step}\n")


class StopsFirstRank(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop |= state.is_world_process_zero and state.global_step == 5


class StopsSecondRankAfterEvaluation(transformers.TrainerCallback):
    def on_evaluate(self, args, state, control, **_):
        control.should_training_stop |= not state.is_world_process_zero and state.global_step == 8


class StopsAllRanks(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop |= state.global_step == 5


class LogsOnFirstRank(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.is_world_process_zero and state.global_step == 5:
            trainer.log({"note": 1})


class StopsEpoch(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_epoch_stop = True


class Counts(transformers.TrainerCallback):
    count = 0

    def on_step_end(self, args, state, control, **_):
        self.count += 1


class ExportsPath(transformers.TrainerCallback, ExportableState):
    path = None

    def on_step_end(self, args, state, control, **_):
        self.path = Path("best") if state.global_step == 5 else None

    def state(self):
        return {"args": {}, "attributes": {"path": self.path}}


class Freezes(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, model, **_):
        model.transformer.h.requires_grad_(False)
        with torch.no_grad():
            model.transformer.wpe.weight.mul_(0.5)


class Unfreezes(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, model, **_):
        if state.global_step == 3:
            model.requires_grad_(True)


def EarlyStopping():
    return transformers.EarlyStoppingCallback(3, early_stopping_threshold=9.0)


settings = {
    "output_dir": "out",
    "per_device_train_batch_size": 4,
    "per_device_eval_batch_size": 4,
    "gradient_accumulation_steps": 2,
    "num_train_epochs": 2,
    "learning_rate": 1e-2,
    "weight_decay": 0.01,
    "warmup_steps": 2,
    "max_grad_norm": 0.5,
    "logging_steps": 1,
    "eval_strategy": "steps",
    "eval_steps": 4,
    "save_steps": 4,
    "report_to": "none",
    "use_cpu": True,
    "disable_tqdm": True,
    **options.args,
}
# An epoch ends with a short step of 5 samples, and the validation set with a short batch of 2.
train = rows[:53]
validation = rows[53:]
arguments = {
    "data_collator": collate,
    "compute_metrics": compute_metrics,
    "preprocess_logits_for_metrics": lambda logits, _: logits.argmax(-1),
}
if options.model == "sft":
    import datasets
    import tokenizers
    import trl

    words = tokenizers.models.WordLevel({str(number): number for number in range(VOCABULARY)}, "0")
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizers.Tokenizer(words), pad_token="0", eos_token="1"
    )
    train = datasets.Dataset.from_list(train)
    validation = datasets.Dataset.from_list(validation)
    bases = (trl.SFTTrainer,) if options.stock else (TrainerMixin, trl.SFTTrainer)
    base = type("Tuner", bases, {})
    args = trl.SFTConfig(bf16=False, **settings)
    arguments = {"processing_class": tokenizer}
elif options.model == "t5":
    base = Seq2SeqTrainer
    args = transformers.Seq2SeqTrainingArguments(predict_with_generate=True, generation_max_length=6, **settings)
    del arguments["preprocess_logits_for_metrics"]
else:
    base = Trainer
    args = transformers.TrainingArguments(**settings)

if "checks output_dir" in variations and os.path.isdir("out") and not getattr(args, "overwrite_output_dir", True):
    assert get_last_checkpoint("out") or not os.listdir("out"), "output_dir is not empty"
with args.main_process_first():
    if not os.path.exists("cache"):
        with open("preprocessed", "a") as file:
            file.write("once\n")
        Path("cache").touch()
if "stream" in variations:
    train = Stream(train)
    validation = Stream(validation)
if "two validation sets" in variations:
    validation = {"a": validation[:7], "b": validation[7:]}
if "finds checkpoint" in variations and os.path.isdir("out"):
    options.train["resume_from_checkpoint"] = get_last_checkpoint("out")


class Instrumented(base):
    def compute_loss(self, model, inputs, **kwargs):
        assert len(inputs["input_ids"]) <= self.args.per_device_train_batch_size
        if "counts batches" in variations and self.is_in_train and not model.training:
            print("VALIDATION BATCH on", self.args.process_index)
        kill_point(
            "forward" if model.training else "evaluation",
            self.state.global_step + model.training,
            self.is_world_process_zero(),
        )
        if "class weights" in variations:
            outputs = model(inputs["input_ids"], inputs["attention_mask"])
            loss = torch.nn.functional.cross_entropy(outputs.logits, inputs["labels"], torch.tensor([1.0, 9.0]))
            return (loss, outputs) if kwargs.get("return_outputs") else loss
        return super().compute_loss(model, inputs, **kwargs)

    def _save_optimizer_and_scheduler(self, output_dir):
        kill_point("save", self.state.global_step)
        super()._save_optimizer_and_scheduler(output_dir)

    def get_train_dataloader(self):
        if "DistributedSampler" in variations:
            return DataLoader(train, 4, sampler=DistributedSampler(train, 2, 0), collate_fn=collate)
        return super().get_train_dataloader()

    if "own evaluate" in variations:

        def evaluate(self, **kwargs):
            return {**super().evaluate(**kwargs), "eval_own": 1.0}


callbacks = [Kills(), *(globals()[name]() for name in options.callbacks)]
model = create_model()
if "frozen" in variations:
    model.transformer.h.requires_grad_(False)
if "declared" in variations and not options.stock:
    arguments["unfreeze"] = [model.transformer.h]
trainer = Instrumented(
    model,
    args,
    train_dataset=train,
    eval_dataset=validation,
    callbacks=callbacks,
    **arguments,
    **options.trainer,
)
if "scaler" in variations:
    # Accelerate creates a scaler only for GPUs. The first updates overflow at this scale.
    trainer.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127, backoff_factor=2.0**-8)
if "twice" in variations:
    trainer.train()
if "pushes" in variations:
    # Enable pushing only now, so that the trainer does not create a repository.
    args.push_to_hub = True
    transformers.Trainer._push_from_checkpoint = lambda _, path: print("PUSH", path, os.path.isdir(path))
output = trainer.train(**options.train)
args.push_to_hub = False
kill_point("after", trainer.state.global_step, args.should_save)
history = list(trainer.state.log_history)
weights = {name: value.detach().float() for name, value in trainer.model.state_dict().items()}
digest = hashlib.sha256(b"".join(value.numpy().tobytes() for value in weights.values())).hexdigest()
print("WEIGHTS", digest, "process_index", args.process_index)

trainer.save_model()
trainer.save_metrics("train", output.metrics)
trainer.save_state()
trainer.create_model_card()
final = trainer.evaluate()
if args.should_save:
    events = [callback.events for callback in trainer.callback_handler.callbacks if isinstance(callback, Events)]
    result = {
        "digest": digest,
        "weights": [number for value in weights.values() for number in value.flatten().tolist()],
        "history": history,
        "final": final,
        "events": events,
        "step": output.global_step,
        "best": trainer.state.best_model_checkpoint,
    }
    Path("result.json").write_text(json.dumps(result))
