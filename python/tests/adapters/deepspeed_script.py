"""An ordinary script for DeepSpeed, which takes the options of ``TrainingArguments``. It does not import Muster.

It saves its losses and weights in ``result``. ``VARIATIONS`` may contain "lora", "tied" and "copy".
"""

import dataclasses
import os
import random

import torch
import transformers
from accelerate import DistributedType, PartialState
from accelerate.state import AcceleratorState
from kills import kill_point

VARIATIONS = os.environ.get("VARIATIONS", "").split()


def allow_fsdp_on_cpus():
    stock = AcceleratorState.__init__

    def init(state, *args, fsdp_plugin=None, **kwargs):
        stock(state, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            state.fsdp_plugin = fsdp_plugin
            state.distributed_type = PartialState._shared_state["distributed_type"] = DistributedType.FSDP
            if state.mixed_precision != "no":
                fsdp_plugin.set_mixed_precision(state.mixed_precision)

    AcceleratorState.__init__ = init


def create_model():
    """Return a model whose weights do not depend on the versions of the libraries."""
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=32, tie_word_embeddings="tied" in VARIATIONS, **sizes)
    model = transformers.LlamaForCausalLM(config)
    if "lora" in VARIATIONS:
        import peft

        model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))
    draw = random.Random(0)
    for _, parameter in sorted(model.named_parameters()):
        if parameter.dim() > 1:
            values = [draw.random() - 0.5 for _ in range(parameter.numel())]
            parameter.data = torch.tensor(values).view_as(parameter)
    return model


class Kills(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        kill_point("step", state.global_step, state.is_world_process_zero)


def main():
    allow_fsdp_on_cpus()
    (args,) = transformers.HfArgumentParser(transformers.TrainingArguments).parse_args_into_dataclasses()
    if "copy" in VARIATIONS:
        args = dataclasses.replace(args, run_name="copy")
    draw = random.Random(1)
    rows = [[draw.randrange(20) for _ in range(12)] for _ in range(64)]
    # The samples have unequal numbers of labels. None has the first one, which only older trainers count.
    data = []
    for number, row in enumerate(rows):
        start = max(1, number % 7)
        data.append({"input_ids": row, "labels": [-100] * start + row[start:]})
    trainer = transformers.Trainer(model=create_model(), args=args, train_dataset=data, callbacks=[Kills()])
    trainer.train(args.resume_from_checkpoint)
    trainer.save_model()
    if args.should_save:
        losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
        torch.save({"losses": losses, "weights": dict(trainer.model.state_dict())}, "result")


if __name__ == "__main__":
    main()
