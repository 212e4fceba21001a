"""Reads a DeepSpeed configuration, and refuses everything in it that is not translated."""

import difflib
import json
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from muster._adapt.deepspeed import keys
from muster._adapter.refusals import reject
from muster._warnings import refusal_error

_OPTIMIZERS = ("adam", "adamw")
_SCHEDULERS = ("WarmupLR", "WarmupDecayLR")
# Accelerate's stage if neither the file nor the launcher has one.
DEFAULT_STAGE = 2


@dataclass(frozen=True)
class Config:
    """A valid configuration. Its values may still be ``"auto"``."""

    # The name of its file, or a description of where it came from.
    source: str
    # The values of `keys.TRANSLATED` that it has.
    values: dict[str, Any]

    @property
    def stage(self) -> int:
        """The ZeRO stage."""
        stage = self.values.get(keys.STAGE, 0)
        return DEFAULT_STAGE if stage == keys.AUTO else int(stage)


def read(setting: object) -> Config:
    """Return the configuration in a dict, in a file, or in a string of JSON."""
    source, tree = load(setting)
    return parse(source, flatten(tree))


def load(setting: object) -> tuple[str, Mapping[str, Any]]:
    """Return the name of a configuration's source, and its unchecked contents."""
    if isinstance(setting, Mapping):
        return "the deepspeed argument", setting
    if not isinstance(setting, str | os.PathLike):
        raise refusal_error(f"deepspeed must be the path of a JSON file or a dict, not {setting!r}")
    text = os.fspath(setting)
    is_inline = text.lstrip().startswith("{")
    source = "the deepspeed argument" if is_inline else text
    try:
        tree = json.loads(text if is_inline else Path(text).read_text(encoding="utf-8"))
    except OSError as error:
        raise refusal_error(
            f"cannot read the DeepSpeed configuration {source}: {error.strerror}; check its path, which is relative to"
            f" {os.getcwd()}"
        ) from None
    except ValueError as error:
        raise refusal_error(f"{source}: the DeepSpeed configuration is not valid JSON: {error}") from None
    if not isinstance(tree, dict):
        raise refusal_error(f"{source}: the DeepSpeed configuration must be a JSON object")
    return source, tree


def flatten(tree: Mapping[str, Any]) -> dict[str, Any]:
    """Return a configuration's values by dotted path. DeepSpeed treats null as a missing key."""
    values = dict(_leaves(tree, prefix=""))
    # This is the section's former name.
    if "bfloat16.enabled" in values:
        values.setdefault("bf16.enabled", values.pop("bfloat16.enabled"))
    return values


def parse(source: str, values: dict[str, Any]) -> Config:
    """Check the result of :func:`flatten`."""
    for key, kind in keys.TRANSLATED.items():
        if key in values and not kind.accepts(values[key]):
            raise refusal_error(f"{source}: {key} must be {kind.description}, not {_show(values[key])}")
    # The name of a feature says more than its unknown options.
    _check_features(source, values)
    _check_type(source, values, "optimizer", is_supported=values.get("optimizer.type", "").lower() in _OPTIMIZERS)
    _check_type(source, values, "scheduler", is_supported=values.get("scheduler.type") in _SCHEDULERS)
    for key, value in values.items():
        _check_key(source, key, value)
    decays = values.get("scheduler.type") == "WarmupDecayLR"
    if decays != ("scheduler.params.total_num_steps" in values):
        raise refusal_error(f"{source}: scheduler.params.total_num_steps is needed by WarmupDecayLR, and only by it")
    return Config(source, {key: value for key, value in values.items() if key in keys.TRANSLATED})


def reject_fp16() -> None:
    """Raise the error for float16 training, whose loss scaling is a part of DeepSpeed's engine."""
    reject("fp16 with DeepSpeed", remedy='use bf16, with "auto" for fp16.enabled and bf16.enabled')


def _leaves(tree: Mapping[str, Any], prefix: str) -> Iterator[tuple[str, Any]]:
    for name, value in tree.items():
        key = f"{prefix}{name}"
        if "." in str(name):
            # DeepSpeed would not read this as a path.
            yield f"{prefix}{name!r}", value
        elif isinstance(value, Mapping) and value and key not in keys.KNOWN:
            yield from _leaves(value, f"{key}.")
        elif value is not None:
            yield key, value


def _check_features(source: str, values: dict[str, Any]) -> None:
    for key in keys.OFFLOAD_DEVICES:
        if values.get(key, "none") not in ("none", keys.AUTO):
            remedy = 'set it to "none" and shard the model over more GPUs with --group-size'
            reject(f"DeepSpeed's offloading ({key} in {source})", remedy=remedy)
    for key, feature in keys.UNSUPPORTED.items():
        if values.get(key, feature.off) != feature.off:
            reject(f"DeepSpeed's {feature.name} ({key} in {source})", remedy=f"set it to {_show(feature.off)}")
    if values.get("fp16.enabled") is True:
        reject_fp16()


def _check_type(source: str, values: dict[str, Any], section: str, is_supported: bool) -> None:
    if is_supported or not any(key.partition(".")[0] == section for key in values):
        return
    if f"{section}.type" not in values:
        raise refusal_error(f'{source}: {section} must be an object with a "type"')
    supported = "Adam or AdamW" if section == "optimizer" else " or ".join(_SCHEDULERS)
    remedy = f"use {supported}, or remove the section to use the trainer's own {section}"
    reject(f"DeepSpeed's {section} {values[f'{section}.type']} (in {source})", remedy=remedy)


def _check_key(source: str, key: str, value: object) -> None:
    if key in keys.SECTIONS:
        if not isinstance(value, Mapping):
            raise refusal_error(f"{source}: {key} must be an object, not {_show(value)}")
    elif key not in keys.KNOWN:
        similar = difflib.get_close_matches(key, keys.KNOWN, n=1, cutoff=0.9)
        remedy = f'change it to "{similar[0]}"' if similar else "remove it"
        reject(f'the DeepSpeed key "{key}" (in {source})', remedy=remedy)


def _show(value: object) -> str:
    return json.dumps(value, default=repr)
