"""The errors for features of a Transformers trainer that the adapter does not support."""

import json
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

from muster._plan import launch_plan


def reject(name: str | None, adapter: str = "muster.transformers") -> None:
    """Raise an error for an unsupported feature, unless ``name`` is None."""
    if name:
        _raise(name, adapter)


def reject_deepspeed(config: object, name: str = "deepspeed") -> NoReturn:
    """Raise an error with the FSDP2 settings that correspond to a DeepSpeed configuration or its file."""
    stage = _zero_stage(config)
    if stage == "0":
        remedy = "remove it, since ZeRO stage 0 shards nothing"
    elif stage in ("1", "2", "3"):
        remedy = f"replace ZeRO stage {stage} with {_fsdp_settings(reshards=stage == '3')}"
    else:
        remedy = f"replace it with {_fsdp_settings(reshards=True)} (for ZeRO stages 1 and 2, without resharding)"
    _raise(name, "muster.transformers", remedy)


def _raise(name: str, adapter: str, remedy: str | None = None) -> NoReturn:
    if launch_plan().adapted_replicas:
        adapter = "--adapt"
        remedy = remedy or "change that setting"
        alternative = "use `muster run` without --adapt"
    else:
        remedy = remedy or "remove it"
        alternative = "import the trainer from its own package and use `muster run`"
    raise ValueError(
        f"{adapter} does not support {name}; {remedy}, or {alternative} as a replacement for torchrun, which restarts"
        " from your last checkpoint"
    )


def _zero_stage(config: object) -> str | None:
    config = config or os.environ.get("ACCELERATE_DEEPSPEED_CONFIG_FILE")
    try:
        if isinstance(config, str | Path):
            config = json.loads(str(config) if str(config).startswith("{") else Path(config).read_bytes())
    except (OSError, ValueError):
        config = None
    if isinstance(config, Mapping):
        options = config.get("zero_optimization") or {}
        return str(options.get("stage", 0)) if isinstance(options, Mapping) else None
    return os.environ.get("ACCELERATE_DEEPSPEED_ZERO_STAGE")


def _fsdp_settings(reshards: bool) -> str:
    """Return the settings in the syntax of the program's tool."""
    option = f"reshard_after_forward: {str(reshards).lower()}"
    if "axolotl" in sys.modules:
        others = "auto_wrap_policy: TRANSFORMER_BASED_WRAP, state_dict_type: FULL_STATE_DICT"
        settings = f"`fsdp_version: 2`, `fsdp_config: {{{option}, {others}}}`"
    elif "llamafactory" in sys.modules:
        # Without this, its version of Transformers saves no final model.
        variable = "the variable FSDP_STATE_DICT_TYPE=FULL_STATE_DICT"
        settings = f"`fsdp: full_shard auto_wrap`, `fsdp_config: {{version: 2, {option}}}`, {variable}"
    else:
        settings = f'fsdp=True, fsdp_config={{"version": 2, "reshard_after_forward": {reshards}}}'
    return f"FSDP2 ({settings}, and `muster run --group-size K` for K GPUs)"
