"""The private names and patches of Transformers."""

from collections.abc import Callable
from typing import Any

from accelerate import Accelerator
from transformers import Trainer, TrainingArguments
from transformers.trainer_utils import TrainerMemoryTracker

from muster._internals.library import Field, Library

TRANSFORMERS = Library("transformers")
TRL = Library("trl")

# `TrainerMixin` overrides these, and `_push_from_checkpoint` below.
TRANSFORMERS.require(Trainer, "_inner_training_loop", "_get_output_dir")

# Parts of the stock training loop, which the adapter does not call. Each version has only some of them.
LOOP_METHODS = (
    "_inner_training_loop",
    "_init_training_state",
    "_prepare_for_training",
    "_run_epoch",
    "_maybe_log_save_evaluate",
    "_evaluate",
    "_finalize_training",
    "set_initial_training_values",
)

# The helpers of that loop, and what the adapter does in their place.
UNUSED_METHODS = {
    "_get_output_dir": "saves checkpoints in output_dir",
    "_load_rng_state": "seeds each micro-batch",
    "_rotate_checkpoints": "deletes old checkpoints",
    "_sorted_checkpoints": "deletes old checkpoints",
    "_track_num_input_tokens": "counts the input tokens",
    "get_resumed_dataloader": "restores the position in the data",
}
ROTATION_METHODS = ("_rotate_checkpoints", "_sorted_checkpoints")

# The adapter calls these only if one is replaced. Transformers 4 lacks the first two.
CLIPPING_METHODS = ("_clip_grad_norm", "_get_grad_norm")
WRAPPING_METHODS = ("_wrap_model",)
EVALUATION_METHODS = ("evaluate", "evaluation_loop", *WRAPPING_METHODS)
clip_gradients: Callable[..., object] = TRANSFORMERS.method("_clip_grad_norm")
gradient_norm: Callable[..., Any] = TRANSFORMERS.method("_get_grad_norm")
wrap_model: Callable[..., Any] = TRANSFORMERS.method("_wrap_model")
TRAINER_CLIPS = all(hasattr(Trainer, name) for name in CLIPPING_METHODS)

learning_rate: Callable[[Trainer], float] = TRANSFORMERS.method("_get_learning_rate", of=Trainer)
save_checkpoint: Callable[..., None] = TRANSFORMERS.method("_save_checkpoint", of=Trainer)
finish_push: Callable[[Trainer], None] = TRANSFORMERS.method("_finish_current_push", of=Trainer)
has_created_scheduler: Field[bool] = TRANSFORMERS.field("_created_lr_scheduler", of=Trainer)
memory_tracker: Field[TrainerMemoryTracker] = TRANSFORMERS.field("_memory_tracker", of=Trainer)

# Only `resume_from_checkpoint` needs these.
load_model: Callable[[Trainer, str], None] = TRANSFORMERS.method("_load_from_checkpoint")
load_optimizer_and_scheduler: Callable[[Trainer, str], None] = TRANSFORMERS.method("_load_optimizer_and_scheduler")
load_scaler: Callable[[Trainer, str], None] = TRANSFORMERS.method("_load_scaler")
load_callback_state: Callable[[Trainer], None] = TRANSFORMERS.method("_load_callback_state")

# Only evaluation and `push_to_hub` need these.
update_best_metric: Callable[..., bool] = TRANSFORMERS.method("_determine_best_metric")
load_best_model: Callable[[Trainer], None] = TRANSFORMERS.method("_load_best_model")
generation_options: Field[dict[str, object]] = TRANSFORMERS.field("_gen_kwargs")
# The versions without this method count no labels in an evaluation.
count_items: Field[Callable[..., object] | None] = TRANSFORMERS.field("_get_num_items_in_batch")
push_checkpoint: Callable[[Trainer, str], None] = TRANSFORMERS.method("_push_from_checkpoint")

# `TrainerMixin` supports TRL's `SFTTrainer` without `muster.trl`.
trl_metrics: Field[dict[str, dict[str, list[float]]]] = TRL.field("_metrics")
trl_num_tokens: Field[int] = TRL.field("_total_train_tokens")
# TRL 0.x keeps a list for each metric here. Axolotl keeps a dict with the list and a reduction.
stored_metrics: Field[dict[str, dict[str, Any]]] = TRL.field("_stored_metrics")
checkpointing_function: Field[object] = TRANSFORMERS.field("_gradient_checkpointing_func")

OUTPUT_CONDITIONS = [TRANSFORMERS.patch(name, of=TrainingArguments) for name in ("should_save", "should_log")]
PROCESS_INDICES = [TRANSFORMERS.patch(name, of=TrainingArguments) for name in ("process_index", "local_process_index")]
MAIN_PROCESS_FIRST = TRANSFORMERS.patch("main_process_first", of=TrainingArguments)
POST_INIT = TRANSFORMERS.patch("__post_init__", of=TrainingArguments)
NUM_PROCESSES = Library("accelerate").patch("num_processes", of=Accelerator)
