"""Checks that reject unsupported options by name, before training."""

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

import transformers
from torch import nn

from muster._adapter.refusals import TRANSLATION_ATTRIBUTE, reject, reject_deepspeed
from muster._plan import launch_plan
from muster._warnings import refusal_error

if TYPE_CHECKING:
    from muster.transformers._trainer import TrainerMixin

_UNSUPPORTED_ARGUMENTS = (
    "parallelism_config",
    "auto_find_batch_size",
    "enable_jit_checkpoint",
    "save_on_each_node",
    "use_legacy_prediction_loop",
)

# These optimizers update during the backward pass, or keep projector objects in their state. The run checks all others.
_UNSUPPORTED_OPTIMIZERS = ("lomo", "adalomo", "galore_", "apollo_")

# Adafactor's statistics span the parts of a parameter, and schedule-free optimizers keep two sets of weights.
_GROUP_OPTIMIZERS = ("adamw_torch", "adamw_torch_fused", "rmsprop", "sgd")


def check_arguments(args: transformers.TrainingArguments) -> None:
    """Raise an error for ``TrainingArguments`` that no mode supports."""
    _check_deepspeed(args.deepspeed)
    reject(next(_argument_problems(args), None))


def check_without_group(args: transformers.TrainingArguments) -> None:
    """Raise an error for ``TrainingArguments`` that need a replica group."""
    if args.fsdp or _is_set("ACCELERATE_USE_FSDP"):
        name = "fsdp" if args.fsdp else "ACCELERATE_USE_FSDP"
        reject(f"{name} without replica groups (`muster run --group-size K`)")


def check_group_arguments(args: transformers.TrainingArguments, allows_own_label_counts: bool) -> None:
    """Raise an error for ``TrainingArguments`` that a replica group does not support."""
    if not (args.fsdp or _is_set("ACCELERATE_USE_FSDP")):
        raise refusal_error("--group-size needs a sharded model; set fsdp=True, or run without --group-size")
    reject_in_group(next(_group_argument_problems(args, allows_own_label_counts), None))


def check_class(trainer_class: type, known_classes: tuple[type, ...]) -> None:
    """Raise an error for a trainer whose own training logic the adapter would not run correctly."""
    for base in trainer_class.__mro__:
        if any(base in known.__mro__ for known in known_classes):
            continue
        # TRL's other trainers keep rollouts or reference outputs between micro-batches.
        if base.__module__.startswith("trl.") and base.__name__.lstrip("_") not in ("SFTTrainer", "BaseTrainer"):
            reject(f"TRL's {base.__name__} (only the trainers in muster.trl, and their subclasses)")


def check_training(trainer: "TrainerMixin", trial: object) -> None:
    """Raise an error for an unsupported model, device or search."""
    if trial is not None:
        reject("hyperparameter_search")
    if trainer.is_deepspeed_enabled:
        reject_deepspeed("a DeepSpeed configuration in a DeepSpeedPlugin")
    if hasattr(trainer.args, TRANSLATION_ATTRIBUTE) and not hasattr(trainer, "_deepspeed_settings"):
        reject("deepspeed with one of Muster's trainer classes", remedy="import the trainer from its own package")
    if trainer.is_model_parallel:
        reject("a device_map with several devices")
    if getattr(trainer, "is_distributed_loading_by_transformers", False) or getattr(trainer, "is_tp_enabled", False):
        reject("a model that is sharded when it is loaded (tp_plan, DistributedConfig)")
    if trainer.args.n_gpu > 1:
        raise refusal_error(
            f"this process sees {trainer.args.n_gpu} GPUs, and muster.transformers does not support DataParallel; start"
            f" one rank for each with `muster run --nproc {trainer.args.n_gpu}`, or set CUDA_VISIBLE_DEVICES"
        )


def check_group_training(trainer: "TrainerMixin") -> None:
    """Raise an error unless Accelerate shards the model in a way that a replica group supports."""
    if not trainer.is_fsdp_enabled:
        raise refusal_error(
            f"Accelerate has not enabled FSDP on the device {trainer.args.device}; run on GPUs, or remove fsdp and"
            " --group-size"
        )
    reject_in_group(next(_group_training_problems(trainer), None))


def reject_in_group(name: str | None) -> None:
    """Raise an error for a feature that a replica group does not support, unless ``name`` is None."""
    reject(name and f"{name} in a replica group")


def _check_deepspeed(config: object) -> None:
    """Raise an error if the ``deepspeed`` argument or ``accelerate launch`` turns on DeepSpeed."""
    if config:
        reject_deepspeed("deepspeed")
    if _is_set("ACCELERATE_USE_DEEPSPEED"):
        reject_deepspeed("ACCELERATE_USE_DEEPSPEED")


def _group_argument_problems(args: transformers.TrainingArguments, allows_own_label_counts: bool) -> Iterator[str]:
    if transformers.__version__.startswith("4."):
        yield f"Transformers {transformers.__version__} (only version 5)"
    if int((args.fsdp_config or {}).get("version", 2)) != 2:
        yield "FSDP1 (only version 2)"
    if launch_plan().group_setting("is_elastic"):
        yield "--elastic-group"
    if args.fp16:
        yield "fp16 (only bf16)"
    if (optimizer := getattr(args.optim, "value", args.optim)) not in _GROUP_OPTIMIZERS:
        yield f"optim={optimizer!r} (only {', '.join(_GROUP_OPTIMIZERS)})"
    if not args.average_tokens_across_devices and args.world_size > 1 and not allows_own_label_counts:
        yield "average_tokens_across_devices=False"
    if not args.accelerator_config.even_batches:
        yield "even_batches=False"


def _group_training_problems(trainer: "TrainerMixin") -> Iterator[str]:
    """Check the settings that Accelerate may also have read from environment variables."""
    plugin = trainer.accelerator.state.fsdp_plugin
    if plugin.fsdp_version != 2:
        yield "FSDP1 (only version 2)"
    if trainer.accelerator.parallelism_config is not None:
        yield "parallelism_config"
    if type(plugin.cpu_offload).__name__ == "CPUOffloadPolicy":
        yield "FSDP's cpu_offload"
    if plugin.ignored_modules:
        yield "FSDP's ignored_modules"
    # Sharding replaces the parameters, but keeps the modules.
    if not all(isinstance(part, nn.Module) for part in trainer._unfreeze):
        yield "parameters in unfreeze (only modules)"


def _argument_problems(args: transformers.TrainingArguments) -> Iterator[str]:
    yield from (name for name in _UNSUPPORTED_ARGUMENTS if getattr(args, name, None))
    if _is_set("ACCELERATE_USE_MEGATRON_LM"):
        yield "ACCELERATE_USE_MEGATRON_LM"
    if (optimizer := getattr(args.optim, "value", args.optim)).startswith(_UNSUPPORTED_OPTIMIZERS):
        yield f"optim={optimizer!r}"
    if getattr(args, "past_index", -1) >= 0:
        yield "past_index"
    if getattr(args, "train_sampling_strategy", None) == "batch_rebalance":
        yield "train_sampling_strategy='batch_rebalance'"
    if args.accelerator_config.split_batches:
        yield "split_batches"


def _is_set(variable: str) -> bool:
    return os.environ.get(variable, "").lower() in ("1", "true")
