"""Trains a tiny Llama with FSDP2: ``fsdp_transformers.py stock|muster OPTIONS``. The options are JSON."""

import json
import sys

import torch
import transformers
from faults import Faults
from safetensors.torch import load_file

if sys.argv[1] == "stock":
    from transformers import Trainer
else:
    from muster.transformers import Trainer

FAULTS = Faults(".")


def samples(count):
    """Return sequences with unequal numbers of labels."""
    rows = torch.randint(32, (count, 8), generator=torch.Generator().manual_seed(count))
    return [{"input_ids": row, "labels": row.masked_fill(torch.arange(8) < row[0] % 7, -100)} for row in rows]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(samples(24))


class ObservedTrainer(Trainer):
    def training_step(self, *args):
        FAULTS.reach("forward", self.state.global_step)
        return super().training_step(*args)

    def _get_learning_rate(self):
        FAULTS.reach("clip", self.state.global_step)
        return super()._get_learning_rate()

    def _save_rng_state(self, folder):
        FAULTS.reach("save", self.state.global_step)
        super()._save_rng_state(folder)


def main(dropout=0.0, lora=False, stream=False, mean_loss=False, resume=None, **changes):
    settings = {
        "fsdp": True,
        "per_device_train_batch_size": 2,
        "per_device_eval_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "num_train_epochs": 2,
        "learning_rate": 0.01,
        # A larger epsilon makes the update depend on the gradient's scale, and not amplify rounding.
        "adam_epsilon": 0.01,
        "max_grad_norm": 0.8,
        "logging_steps": 1,
        "eval_strategy": "steps",
        "eval_steps": 2,
        "save_steps": 2,
    }
    args = transformers.TrainingArguments("out", disable_tqdm=True, **settings | changes)
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=32, attention_dropout=dropout, tie_word_embeddings=lora, **sizes)
    model = transformers.LlamaForCausalLM(config)
    model.accepts_loss_kwargs = not mean_loss
    if lora:
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(r=2, task_type="CAUSAL_LM"))
    trainer = ObservedTrainer(
        model,
        args,
        train_dataset=Stream() if stream else samples(17),
        eval_dataset=samples(7),
        compute_metrics=lambda outputs: {"rows": len(outputs.label_ids), "logit": outputs.predictions.max()},
    )
    trainer.train(resume)
    trainer.evaluate()
    trainer.save_model("final")
    if trainer.is_world_process_zero():
        names = ("loss", "grad_norm", "learning_rate", "epoch", "eval_loss", "eval_rows", "eval_logit", "total_flos")
        logs = [{name: float(entry[name]) for name in names if name in entry} for entry in trainer.state.log_history]
        weights = load_file(f"final/{'adapter_model' if lora else 'model'}.safetensors")
        torch.save({"logs": logs, "weights": weights}, "result")


main(**json.loads(sys.argv[2]))
