"""Accelerate's private names and patches. Those that other adapters share are in ``muster._internals.others``."""

from collections.abc import Callable
from typing import Any

from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.scheduler import AcceleratedScheduler
from accelerate.state import AcceleratorState, GradientState, PartialState
from torch import nn

from muster._internals.library import Field, Patch
from muster._internals.others import ACCELERATE

models: Field[list[nn.Module]] = ACCELERATE.field("_models", of=Accelerator)
optimizers: Field[list[AcceleratedOptimizer]] = ACCELERATE.field("_optimizers", of=Accelerator)
schedulers: Field[list[AcceleratedScheduler]] = ACCELERATE.field("_schedulers", of=Accelerator)
loaders: Field[list[Any]] = ACCELERATE.field("_dataloaders", of=Accelerator)
registered_objects: Field[list[Any]] = ACCELERATE.field("_custom_objects", of=Accelerator)
enter_loader: Callable[[GradientState, object], None] = ACCELERATE.method("_add_dataloader", of=GradientState)
leave_loader: Callable[[GradientState, object], None] = ACCELERATE.method("_remove_dataloader", of=GradientState)

# Only `load_state` and gradient scaling need these.
load_hooks: Field[dict[int, object]] = ACCELERATE.field("_load_model_state_pre_hook")
original_step: Field[Callable[..., object]] = ACCELERATE.field("_optimizer_original_step_method")
observed_step: Field[Callable[..., object]] = ACCELERATE.field("_optimizer_patched_step_method")

# The stock methods and properties that the adapter replaces without calling them in training.
REPLACED_METHODS = (
    "accumulate",
    "backward",
    "check_trigger",
    "gather",
    "is_last_process",
    "local_process_index",
    "num_processes",
    "prepare_data_loader",
    "process_index",
    "reduce",
    "set_trigger",
    "skip_first_batches",
    "sync_gradients",
)
# Only the stock `accumulate` calls this.
UNUSED_METHODS = ("_do_sync",)

PROCESS_DECORATORS = [
    ACCELERATE.patch(name, of=PartialState) for name in ("on_main_process", "on_local_main_process", "on_last_process")
]
# Only instances have this attribute, which they copy from `PartialState`.
ACCELERATE.require_fields(PartialState, "num_processes")
NUM_PROCESSES = Patch(AcceleratorState, "num_processes")
