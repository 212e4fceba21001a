"""An ordinary Transformers script that fine-tunes a Llama with random weights, for ``benches/recipe_memory.py``.

Each process prints its measurements after each step. It needs the stand-in in ``tests/gpu/pytorch``.
"""

import argparse
import json
import os
import time
from typing import Any

import gpu_standin
import torch
import transformers

SEQUENCE_LENGTH = 2048
SIZES: dict[str, dict[str, Any]] = {
    "1B": {"hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 16, "tie_word_embeddings": True},
    "8B": {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32},
}


class Reporter(transformers.TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        measurements = {
            "pid": os.getpid(),
            "step": state.global_step,
            "allocated_bytes": torch.cuda.max_memory_allocated(),
            "reserved_bytes": torch.cuda.max_memory_reserved(),
            "waits": gpu_standin.counters()["waits"],
            "cpu_s": time.process_time(),
        }
        os.write(1, f"\nmeasured {json.dumps(measurements)}\n".encode())


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("size", choices=SIZES)
    parser.add_argument("method", choices=["lora", "full", "fsdp", "fsdp-bf16"])
    parser.add_argument("--accumulate", type=int, default=1)
    options = parser.parse_args()
    is_sharded = options.method.startswith("fsdp")
    fsdp: dict[str, Any] = {"fsdp": True, "fsdp_config": {"version": 2, "activation_checkpointing": True}}
    args = transformers.TrainingArguments(
        "out",
        # With FSDP, mixed precision converts the parameters to float32.
        bf16=options.method != "fsdp-bf16",
        max_steps=1000,
        per_device_train_batch_size=1,
        gradient_accumulation_steps=options.accumulate,
        gradient_checkpointing=not is_sharded,
        ddp_find_unused_parameters=False,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        **(fsdp if is_sharded else {}),
    )
    sizes = {"vocab_size": 128256, "num_attention_heads": 32, "num_key_value_heads": 8, **SIZES[options.size]}
    config = transformers.AutoConfig.for_model("llama", use_cache=False, **sizes)
    with torch.device(args.device):
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
        if options.method == "lora":
            import peft

            model = peft.get_peft_model(model, peft.LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM"))
    tokens = [torch.full((SEQUENCE_LENGTH,), number) for number in range(256)]
    rows = [{"input_ids": row, "labels": row} for row in tokens]
    transformers.Trainer(model, args, train_dataset=rows, callbacks=[Reporter()]).train()


if __name__ == "__main__":
    main()
