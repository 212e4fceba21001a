"""Refuses the options of Accelerate that Muster does not support, before they take effect."""

import os
from collections.abc import Iterator, Mapping
from typing import Any

from muster._adapter.replacements import find_replacements
from muster._plan import launch_plan
from muster._warnings import refusal_error
from muster.accelerate import _internals as internals

_SHARDING_ADVICE = "remove it, or use accelerate.Accelerator, whose ranks `muster run` restarts after a failure"

# The name of each kind of model parallelism, its arguments, and its environment variable.
_PARALLELISM = [
    ("DeepSpeed", ["deepspeed_plugin", "deepspeed_plugins"], "ACCELERATE_USE_DEEPSPEED"),
    ("FSDP", ["fsdp_plugin"], "ACCELERATE_USE_FSDP"),
    ("Megatron-LM", ["megatron_lm_plugin"], "ACCELERATE_USE_MEGATRON_LM"),
    ("model parallelism", ["parallelism_config", "torch_tp_plugin"], "ACCELERATE_USE_PARALLELISM_CONFIG"),
]


def check_options(arguments: Mapping[str, Any]) -> None:
    """Raise an error that names the first unsupported one of the constructor's arguments."""
    for option, advice in _unsupported(arguments):
        raise unsupported(option, advice)


def check_methods(accelerator: object, adapter: type) -> None:
    """Raise an error that names a patch or an override which the class ``adapter`` would keep from running."""
    classes = type(accelerator).__mro__
    hidden = classes[classes.index(adapter) + 1 :]
    for replacement in find_replacements(accelerator, internals.REPLACED_METHODS, ["accelerate"]):
        if replacement.owner in hidden:
            raise unsupported(
                f"{replacement}, which it would never call",
                "override it in a subclass of muster.accelerate.Accelerator, and call super() there",
            )
    for replacement in find_replacements(accelerator, internals.UNUSED_METHODS, ["accelerate"]):
        raise unsupported(str(replacement), "remove it, because Muster decides when a step's gradient is complete")


def unsupported(option: str, advice: str) -> BaseException:
    """Return the error for an unsupported option."""
    return refusal_error(f"muster.accelerate does not support {option}; {advice}")


def _unsupported(arguments: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    if launch_plan().is_in_group:
        yield "--group-size", "remove it, or shard the model with muster.Run or muster.transformers"
    for name, keys, variable in _PARALLELISM:
        yield from ((f"{name} ({key})", _SHARDING_ADVICE) for key in keys if arguments.get(key) is not None)
        if os.environ.get(variable, "").lower() == "true":
            yield f"{name} ({variable})", _SHARDING_ADVICE
    if str(arguments.get("mixed_precision") or os.environ.get("ACCELERATE_MIXED_PRECISION")).lower() == "fp8":
        yield 'FP8 (mixed_precision="fp8")', 'use "bf16"'
    # The other fields of DDP's handler do not change the gradients. Accelerate's enums do not equal their strings.
    hooks = [getattr(handler, "comm_hook", None) for handler in arguments.get("kwargs_handlers") or ()]
    if any(hook and str(hook) != "no" for hook in hooks):
        yield "DDP communication hooks (comm_hook)", "remove it, because Muster averages the gradients itself"
    if getattr(arguments.get("dataloader_config"), "use_stateful_dataloader", False):
        yield "use_stateful_dataloader", "remove it, because Muster saves the position in the data itself"
    if not getattr(arguments.get("gradient_accumulation_plugin"), "sync_with_dataloader", True):
        yield "sync_with_dataloader=False", "remove it, because a step cannot span two epochs"
