"""Checks that reject unsupported options by name, before training."""

import os
from collections.abc import Iterator
from typing import Any

import transformers

_ADVICE = (
    "remove it, or import the trainer from its own package and use `muster run` as a replacement for torchrun, which"
    " restarts from your last checkpoint"
)

_UNSUPPORTED_ARGUMENTS = (
    "deepspeed",
    "fsdp",
    "parallelism_config",
    "auto_find_batch_size",
    "enable_jit_checkpoint",
    "save_on_each_node",
    "use_legacy_prediction_loop",
)

_UNSUPPORTED_VARIABLES = ("ACCELERATE_USE_DEEPSPEED", "ACCELERATE_USE_FSDP", "ACCELERATE_USE_MEGATRON_LM")

# Other optimizers update during the backward pass, or keep non-tensor state.
_OPTIMIZERS = (
    "adamw_torch",
    "adamw_torch_fused",
    "adafactor",
    "adagrad",
    "rmsprop",
    "sgd",
    "schedule_free_adamw",
    "schedule_free_radam",
    "schedule_free_sgd",
)

# Parts of the stock training loop, which the adapter does not call.
_REPLACED_METHODS = (
    "_inner_training_loop",
    "_init_training_state",
    "_prepare_for_training",
    "_run_epoch",
    "_maybe_log_save_evaluate",
    "_evaluate",
    "_finalize_training",
    "_clip_grad_norm",
    "set_initial_training_values",
)


def check_arguments(args: Any) -> None:
    """Raise an error for unsupported ``TrainingArguments``."""
    _reject(next(_argument_problems(args), None))


def check_class(trainer_class: type) -> None:
    """Raise an error for a trainer whose own training logic the adapter would not run correctly."""
    for base in trainer_class.__mro__:
        # TRL's other trainers keep rollouts or reference outputs between micro-batches.
        if base.__module__.startswith("trl.") and base.__name__.lstrip("_") not in ("SFTTrainer", "BaseTrainer"):
            _reject(f"TRL's {base.__name__} (only SFTTrainer)")
        if base is not transformers.Trainer and not base.__module__.startswith("muster."):
            for name in vars(base).keys() & _REPLACED_METHODS:
                _reject(f"overriding {name}, as {base.__name__} does")


def check_training(trainer: Any, trial: Any) -> None:
    """Raise an error for an unsupported model, device or search."""
    check_arguments(trainer.args)
    if trial is not None:
        _reject("hyperparameter_search")
    if trainer.is_model_parallel:
        _reject("a device_map with several devices")
    if getattr(trainer, "is_distributed_loading_by_transformers", False) or getattr(trainer, "is_tp_enabled", False):
        _reject("a model that is sharded when it is loaded (tp_plan, DistributedConfig)")
    if trainer.args.n_gpu > 1:
        raise ValueError(
            f"this process sees {trainer.args.n_gpu} GPUs, and muster.transformers does not support DataParallel; start"
            f" one rank for each with `muster run --nproc {trainer.args.n_gpu}`, or set CUDA_VISIBLE_DEVICES"
        )


def _argument_problems(args: Any) -> Iterator[str]:
    yield from (name for name in _UNSUPPORTED_ARGUMENTS if getattr(args, name, None))
    yield from (name for name in _UNSUPPORTED_VARIABLES if os.environ.get(name, "").lower() in ("1", "true"))
    if (optimizer := getattr(args.optim, "value", args.optim)) not in _OPTIMIZERS:
        yield f"optim={optimizer!r} (only {', '.join(_OPTIMIZERS)})"
    if getattr(args, "past_index", -1) >= 0:
        yield "past_index"
    if getattr(args, "train_sampling_strategy", None) == "batch_rebalance":
        yield "train_sampling_strategy='batch_rebalance'"
    if args.accelerator_config.split_batches:
        yield "split_batches"


def _reject(name: str | None) -> None:
    if name:
        raise ValueError(f"muster.transformers does not support {name}; {_ADVICE}")
