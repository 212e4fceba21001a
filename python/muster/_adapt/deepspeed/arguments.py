"""Takes a DeepSpeed configuration out of a program's arguments, before a library starts DeepSpeed for it."""

import os
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from muster._adapt.deepspeed import config, translation, variables
from muster._adapt.deepspeed.config import Config
from muster._adapter.refusals import TRANSLATION_ATTRIBUTE
from muster._plan import launch_plan
from muster._warnings import refusal_error

_PLAIN_OPTIMIZERS = ("adamw_torch", "adamw_torch_fused")
_FSDP_OPTIONS = {"auto_wrap_policy": "TRANSFORMER_BASED_WRAP", "state_dict_type": "FULL_STATE_DICT"}

# The process's latest configuration. A copy of the arguments, such as TRL makes, no longer names it.
_latest: Config | None = None


def adopt(setting: object, has_fsdp: bool) -> Config | None:
    """Return the configuration that applies from now on, given the value of a ``deepspeed`` option."""
    global _latest
    variables.hide()
    if _latest is not None and not setting:
        return _latest
    found = config.read(setting) if setting else variables.read()
    if found is not None and has_fsdp:
        raise refusal_error("deepspeed and fsdp cannot be used together; remove one of them")
    _latest = found
    return found


def initialize(args: Any, post_init: Callable[[Any], None]) -> None:
    """Run the stock ``TrainingArguments.__post_init__``, with Muster's replacements for DeepSpeed."""
    found = adopt(args.deepspeed, has_fsdp=bool(args.fsdp))
    if found is None:
        post_init(args)
        return
    args.deepspeed = None
    launcher_precision = os.environ.get("ACCELERATE_MIXED_PRECISION")
    if args.fp16 or args.fp16_full_eval or launcher_precision == "fp16":
        config.reject_fp16()
    if args.bf16_full_eval and "bf16.enabled" in found.values:
        # DeepSpeed has one precision for training and evaluation.
        args.bf16 = True
    if "optimizer.type" in found.values and args.optim not in _PLAIN_OPTIMIZERS:
        args.optim = _PLAIN_OPTIMIZERS[0]
    if not args.fsdp and (options := fsdp_options(found)):
        _shard(args, options)
    post_init(args)
    filled, contradictions = translation.fill(found, _counterparts(args))
    if launcher_precision == "bf16" and not args.bf16:
        contradictions.append("the launcher's mixed_precision is bf16, but bf16 is false")
    # The trainer pickles its arguments, and they must load without Muster.
    setattr(args, TRANSLATION_ATTRIBUTE, (asdict(filled), contradictions))


def config_of(args: Any) -> Config | None:
    """Return the filled-in configuration with which to train. As in Transformers, only training needs agreement."""
    if not hasattr(args, TRANSLATION_ATTRIBUTE):
        return None
    fields, contradictions = getattr(args, TRANSLATION_ATTRIBUTE)
    filled = Config(**fields)
    translation.require_agreement(filled, contradictions)
    return filled


def fsdp_options(found: Config) -> dict[str, Any] | None:
    """Return the options of FSDP2 that correspond to a ZeRO stage, or None outside a replica group."""
    if not launch_plan().is_in_group:
        return None
    # Only stage 3 frees the weights between passes.
    return {"reshard_after_forward": found.stage == 3, **_FSDP_OPTIONS}


def _shard(args: Any, options: dict[str, Any]) -> None:
    args.fsdp = True
    args.fsdp_config = {"version": 2, **options}
    # Early versions of Transformers 5 leave these options to Accelerate's variables.
    os.environ.update({f"FSDP_{name.upper()}": value for name, value in _FSDP_OPTIONS.items()})


def _counterparts(args: Any) -> translation.Counterparts:
    per_device = args.per_device_train_batch_size
    global_batch = args.world_size * per_device * args.gradient_accumulation_steps
    return {
        "train_micro_batch_size_per_gpu": ("per_device_train_batch_size", per_device),
        "gradient_accumulation_steps": ("gradient_accumulation_steps", args.gradient_accumulation_steps),
        "train_batch_size": (f"the global batch of {args.world_size} processes (see --shards)", global_batch),
        "gradient_clipping": ("max_grad_norm", args.max_grad_norm or 0),
        "bf16.enabled": ("bf16", bool(args.bf16)),
        "optimizer.params.lr": ("learning_rate", args.learning_rate),
        "optimizer.params.betas": ("[adam_beta1, adam_beta2]", [args.adam_beta1, args.adam_beta2]),
        "optimizer.params.eps": ("adam_epsilon", args.adam_epsilon),
        "optimizer.params.weight_decay": ("weight_decay", args.weight_decay),
        "scheduler.params.warmup_max_lr": ("learning_rate", args.learning_rate),
    }
