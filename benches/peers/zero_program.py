"""The programs of ``benches/zero.py``, which run both with DeepSpeed and under ``muster run --adapt``.

    zero_program.py memory TRAINING_ARGUMENTS...
    zero_program.py llamafactory RECIPE

If the file ``kill`` exists, the first process removes it and kills itself in the fourth step.
"""

import ctypes
import os
import signal
import sys
import threading
import time
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
import torch.distributed.fsdp
import transformers
from accelerate import DistributedType, PartialState
from accelerate.state import AcceleratorState

# Muster makes extra checks in the first four steps.
MEASURED_STEP = 5
POLL_INTERVAL_S = 0.002
HEAP_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"


class HeapInfo(ctypes.Structure):
    """glibc's ``struct mallinfo2``."""

    _fields_ = [(name, ctypes.c_size_t) for name in HEAP_FIELDS.split()]


class Kill(transformers.TrainerCallback):  # type: ignore[misc]
    def on_step_begin(self, args: Any, state: Any, control: Any, **_: object) -> None:
        if state.global_step == 3 and state.is_world_process_zero and Path("kill").exists():
            Path("kill").unlink()
            os.kill(os.getpid(), signal.SIGKILL)


def start_deepspeed() -> None:
    deepspeed = import_module("deepspeed")

    # This avoids a C++ build. Without the explicit start, ZeRO-3 would count one process while it loads the model.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    deepspeed.init_distributed("gloo")


def allow_fsdp_on_cpus() -> None:
    stock = AcceleratorState.__init__

    def init(state: Any, *args: Any, fsdp_plugin: Any = None, **kwargs: Any) -> None:
        stock(state, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            state.fsdp_plugin = fsdp_plugin
            state.distributed_type = PartialState._shared_state["distributed_type"] = DistributedType.FSDP
            if state.mixed_precision != "no":
                fsdp_plugin.set_mixed_precision(state.mixed_precision)

    AcceleratorState.__init__ = init


def measure_memory() -> None:
    """Print the peak of the heap in one step, in bytes per parameter, above its size before the model exists."""
    heap_info = ctypes.CDLL("libc.so.6").mallinfo2
    heap_info.restype = HeapInfo

    def heap_bytes() -> int:
        info = heap_info()
        return int(info.hblkhd + info.uordblks)

    (args,) = transformers.HfArgumentParser(transformers.TrainingArguments).parse_args_into_dataclasses()
    # oneDNN caches copies of the weights.
    torch.backends.mkldnn.enabled = False  # type: ignore[assignment]
    trainer_class = transformers.Trainer
    model_class = transformers.LlamaForCausalLM
    baseline = heap_bytes()
    sizes = {"hidden_size": 384, "intermediate_size": 1024, "num_hidden_layers": 16, "num_attention_heads": 4}
    torch.manual_seed(0)
    model = model_class._from_config(transformers.LlamaConfig(vocab_size=64, **sizes), dtype=torch.bfloat16)
    num_parameters = sum(getattr(each, "ds_numel", each.numel()) for each in model.parameters())
    data = [{"input_ids": [token, 2], "labels": [token, 2]} for token in range(64)]
    trainer = trainer_class(model=model, args=args, train_dataset=data)

    def watch() -> None:
        peak = 0
        while trainer.state.global_step < MEASURED_STEP:
            if trainer.state.global_step == MEASURED_STEP - 1:
                peak = max(peak, heap_bytes())
            time.sleep(POLL_INTERVAL_S)
        print(f"measured {(peak - baseline) / num_parameters:.1f} bytes", flush=True)

    threading.Thread(target=watch, daemon=True).start()
    trainer.train()


def main() -> None:
    if "ZERO_REFERENCE" in os.environ:
        start_deepspeed()
    allow_fsdp_on_cpus()
    if sys.argv.pop(1) == "memory":
        measure_memory()
    else:
        import_module("llamafactory.train.tuner").run_exp(callbacks=[Kill()])


if __name__ == "__main__":
    main()
