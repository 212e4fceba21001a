"""The profile of Axolotl."""

import sys
from collections.abc import Callable, Iterator
from functools import partial, wraps
from typing import Any

import torch

from muster._adapt import _internals as internals
from muster._adapt._internals import wrap_on_import
from muster._adapt.deepspeed import arguments
from muster._adapter.profile import Profile
from muster._adapter.refusals import reject
from muster._adapter.replacements import Replacement
from muster._checks.versions import warn_if_untested
from muster._trackers.job import JOB

_TESTED_VERSION = "0.21.0"

_TRACKER_PREFIXES = ("SaveAxolotlConfigto", "CustomSwanLab", "OpenTelemetry", "Telemetry")
_UNSUPPORTED_OPTIONS = (
    # It needs Axolotl's own epoch loop.
    "balance_labels",
    # It is a part of DeepSpeed's engine.
    "deepcompile",
    # These change the model in a way that a restarted rank would miss.
    "lisa_n_layers",
    "relora",
    # Each rank would start a Ray job of its own.
    "use_ray",
)
_PARALLELISM_OPTIONS = ("context_parallel_size", "expert_parallel_size", "tensor_parallel_size")
_TOKEN_COUNTS = ("trainable", "total")


class AxolotlProfile(Profile):
    def __init__(self) -> None:
        warn_if_untested("axolotl", sys.modules["axolotl"].__version__, _TESTED_VERSION, _TESTED_VERSION)

    def unsupported_options(self, trainer: Any) -> Iterator[str]:
        # A program may construct the trainer without a recipe.
        if getattr(trainer.args, "balance_labels", False):
            yield "balance_labels"
        # These normalize their losses over all batches of a step in their own way.
        if any(
            base.__module__.startswith("axolotl.") and "diffusion" in base.__module__ for base in type(trainer).__mro__
        ):
            yield "diffusion training"

    def can_skip(self, replacement: Replacement) -> bool:
        return replacement.name in internals.AXOLOTL_SKIPPED_METHODS.get(replacement.module or "", ())

    def is_tracker(self, callback: object) -> bool:
        cls = type(callback)
        return cls.__module__.startswith("axolotl.") and cls.__name__.startswith(_TRACKER_PREFIXES)

    def is_process_metric(self, name: str) -> bool:
        return name.startswith("memory/") or name == "tokens/train_per_sec_per_gpu"

    def take_counts(self, trainer: Any) -> dict[str, int]:
        num_trainable = internals.num_trainable_tokens.get(trainer, None)
        if num_trainable is None:
            return {}
        # The trainer then starts a new count, and leaves `state.tokens` as it is.
        internals.num_trainable_tokens.set(trainer, None)
        return {"trainable": int(num_trainable), "total": internals.num_tokens(trainer)}

    def totals(self, trainer: Any) -> dict[str, int]:
        if not (internals.num_trainable_tokens.exists(trainer) and trainer.args.include_tkps):
            return {}
        tokens = getattr(trainer.state, "tokens", {})
        return {name: int(tokens.get(name, 0)) for name in _TOKEN_COUNTS}

    def set_totals(self, trainer: Any, totals: dict[str, int]) -> None:
        trainer.state.tokens = {name: torch.tensor(count) for name, count in totals.items()}


def install(num_replicas: int) -> None:
    """Patch the tool's modules as they are imported, for the batch of ``num_replicas`` processes or groups."""
    wrap_on_import("axolotl.utils.config", "validate_config", _checking_options)
    wrap_on_import("axolotl.utils.config", "normalize_config", partial(_with_global_batch, num_replicas=num_replicas))
    counting_all_replicas = partial(_counting_all_replicas, num_replicas=num_replicas)
    wrap_on_import("axolotl.core.trainers.base", "get_world_size", counting_all_replicas)
    wrap_on_import("axolotl.utils.tee", "prepare_debug_log", _appending)
    wrap_on_import("axolotl.utils.logging", "is_main_process", _only_on_first_rank)
    wrap_on_import("axolotl.train", "save_initial_configs", _only_on_first_rank)
    wrap_on_import("axolotl.integrations.expert_parallel.shard", "save_fsdp2_lora_adapter", _unless_gathered)
    wrap_on_import("transformers.modelcard", "make_markdown_table", _filling_columns)
    # Its handler would save a partly trained model, and exit as if training had ended.
    wrap_on_import("axolotl.train", "setup_signal_handler", lambda _: lambda *_: None)


def _checking_options(original: Callable[..., Any]) -> Callable[..., Any]:
    """Refuse options before the tool loads their packages, the data and the model."""

    @wraps(original)
    def validate_config(config: Any, *args: Any, **kwargs: Any) -> Any:
        reject(next(_option_problems(config), None))
        _replace_deepspeed(config)
        return original(config, *args, **kwargs)

    return validate_config


def _replace_deepspeed(config: Any) -> None:
    """Hide a DeepSpeed configuration from the tool. The trainer's arguments find it again."""
    found = arguments.adopt(config.deepspeed, has_fsdp=bool(config.fsdp or config.fsdp_config))
    if found is None:
        return
    config.deepspeed = None
    if options := arguments.fsdp_options(found):
        config.fsdp_version = 2
        config.fsdp_config = type(config)(options)


def _option_problems(config: Any) -> Iterator[str]:
    if config.rl and config.rl not in ("dpo", "ipo"):
        yield f"rl: {config.rl} (only dpo and ipo)"
    yield from (name for name in _UNSUPPORTED_OPTIONS if config.get(name))
    yield from (name for name in _PARALLELISM_OPTIONS if int(config.get(name) or 1) > 1)
    for name, option in (("dp_shard_size", "--group-size"), ("dp_replicate_size", "--shards")):
        if int(config.get(name) or 1) > 1:
            yield f"{name} (`muster run {option}` has that role)"
    # A restarted rank would lose its moving average of the gradients.
    if any("grokfast" in plugin for plugin in config.plugins or ()):
        yield "the Grokfast plugin"
    # Each rank would look for the trigger file by itself.
    if (config.dynamic_checkpoint or {}).get("enabled"):
        yield "dynamic_checkpoint"


def _with_global_batch(original: Callable[[Any], None], num_replicas: int) -> Callable[[Any], None]:
    """Make the number of steps and the warm-up follow from the batch of all replicas."""

    @wraps(original)
    def normalize_config(config: Any) -> None:
        original(config)
        config.batch_size *= num_replicas

    return normalize_config


def _counting_all_replicas(original: Callable[[], int], num_replicas: int) -> Callable[[], int]:
    return lambda: original() * num_replicas


def _appending(original: Callable[..., str]) -> Callable[..., str]:
    """Keep a restarted rank from deleting ``debug.log``."""

    @wraps(original)
    def prepare_debug_log(config: Any, *args: Any, **kwargs: Any) -> str:
        return original(type(config)(output_dir=config.output_dir, auto_resume_from_checkpoints=True), *args, **kwargs)

    return prepare_debug_log


def _unless_gathered(original: Callable[..., bool]) -> Callable[..., bool]:
    """Leave the final adapter of a DeepSpeed recipe to the trainer, which has gathered it in DeepSpeed's dtype."""

    @wraps(original)
    def save_fsdp2_lora_adapter(model: torch.nn.Module, *args: Any, **kwargs: Any) -> bool:
        is_gathered = "state_dict" in vars(model)
        return not is_gathered and original(model, *args, **kwargs)

    return save_fsdp2_lora_adapter


def _filling_columns(original: Callable[..., str]) -> Callable[..., str]:
    """Give all rows of the model card the same columns. Those from before a restart have no memory figures."""

    def make_markdown_table(rows: list[dict[str, Any]] | None) -> str:
        columns = max(rows or [{}], key=len)
        return original([{name: row.get(name, "") for name in columns} for row in rows or []])

    return make_markdown_table


def _only_on_first_rank(original: Callable[..., object]) -> Callable[..., object]:
    return lambda *args, **kwargs: JOB.is_first and original(*args, **kwargs)
