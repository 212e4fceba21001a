"""The arithmetic that DeepSpeed 0.20 derives from a configuration and a trainer's arguments."""

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from muster._adapt.deepspeed import keys
from muster._adapt.deepspeed.config import Config
from muster._warnings import refusal_error

# DeepSpeed ignores `max_grad_norm`. Its earlier versions do not clip by default.
_DEFAULT_CLIPPING = 1.0
_DEFAULT_RATE = 1e-3
_DEFAULT_WARMUP_STEPS = 1000
_MIN_WARMUP_STEPS = 2

# A trainer's values by the key that they fill in, each with the name of the arguments that it comes from.
Counterparts = Mapping[str, tuple[str, Any]]


@dataclass(frozen=True)
class Adam:
    """An ``optimizer`` section. It has one group of parameters, so norms and biases decay too."""

    lr: float
    betas: tuple[float, float]
    eps: float
    weight_decay: float
    is_decoupled: bool

    def __str__(self) -> str:
        name = "AdamW" if self.is_decoupled else "Adam"
        return f"{name}(lr={self.lr}, betas={self.betas}, eps={self.eps}, weight_decay={self.weight_decay})"


@dataclass(frozen=True)
class Schedule:
    """A ``scheduler`` section."""

    min_lr: float
    # None for the rate of each group of parameters.
    max_lr: float | None
    warmup_steps: int
    is_logarithmic: bool
    # None for a rate that stays at its maximum.
    total_steps: int | None

    def rate(self, step: int, max_lr: float) -> float:
        """Return the learning rate of the update that follows ``step`` earlier ones."""
        # DeepSpeed's counter starts at -1, so the first two updates have the minimum rate.
        iteration = max(step - 1, 0)
        if iteration < self.warmup_steps and self.is_logarithmic:
            share = math.log(iteration + 1, self.warmup_steps)
        elif iteration < self.warmup_steps:
            share = iteration / self.warmup_steps
        elif self.total_steps is None:
            share = 1.0
        else:
            share = max(0, self.total_steps - iteration) / max(1, self.total_steps - self.warmup_steps)
        return self.min_lr + (max_lr - self.min_lr) * share

    def __str__(self) -> str:
        shape = "logarithmic" if self.is_logarithmic else "linear"
        peak = "the optimizer's rate" if self.max_lr is None else self.max_lr
        decay = "" if self.total_steps is None else f", then linear decay until step {self.total_steps}"
        return f"{shape} warm-up from {self.min_lr} to {peak} in {self.warmup_steps} steps{decay}"


def fill(config: Config, counterparts: Counterparts) -> tuple[Config, list[str]]:
    """Replace ``"auto"`` as Transformers does. Also returns a description of each value that contradicts its own."""
    values = dict(config.values)
    contradictions = []
    for key, (name, value) in counterparts.items():
        own = values.get(key)
        if own == keys.AUTO:
            values[key] = value
        elif own is not None and (list(own) if isinstance(own, tuple) else own) != value:
            contradictions.append(f"{key} is {json.dumps(own)}, but {name} is {json.dumps(value)}")
    return replace(config, values=values), contradictions


def require_agreement(config: Config, contradictions: list[str]) -> None:
    """Raise an error for the contradictions that :func:`fill` has found."""
    if contradictions:
        raise refusal_error(
            f"the DeepSpeed configuration in {config.source} contradicts the training arguments:"
            f' {"; ".join(contradictions)}; make them equal, or use "auto"'
        )


def clipping(config: Config) -> float:
    """Return the largest norm of a gradient, or 0 for no limit. The configuration must be filled in."""
    return config.values.get("gradient_clipping", _DEFAULT_CLIPPING)


def optimizer(config: Config) -> Adam | None:
    """Return the optimizer of a filled-in configuration, unless the trainer's own is used."""
    if "optimizer.type" not in config.values:
        return None
    params = _params(config, "optimizer")
    is_decoupled = config.values["optimizer.type"].lower() == "adamw" or params.get("adam_w_mode", True)
    # `torch_adam` selects PyTorch's classes, and its AdamW has another default than DeepSpeed's FusedAdam.
    default_decay = 0.01 if is_decoupled and params.get("torch_adam") else 0.0
    beta1, beta2 = params.get("betas", (0.9, 0.999))
    return Adam(
        lr=float(params.get("lr", _DEFAULT_RATE)),
        betas=(float(beta1), float(beta2)),
        eps=float(params.get("eps", 1e-8)),
        weight_decay=float(params.get("weight_decay", default_decay)),
        is_decoupled=is_decoupled,
    )


def schedule(config: Config, total_steps: int, warmup_steps: int) -> Schedule | None:
    """Return the schedule of a filled-in configuration for a trainer's steps, unless the trainer's own is used."""
    if "scheduler.type" not in config.values:
        return None
    # Without a warm-up, Transformers expects 0 or 1, depending on its version.
    if warmup_steps == 0 and config.values.get("scheduler.params.warmup_num_steps") == 1:
        warmup_steps = 1
    counterparts = {
        "scheduler.params.total_num_steps": ("the number of training steps", total_steps),
        "scheduler.params.warmup_num_steps": ("warmup_steps", warmup_steps),
    }
    config, contradictions = fill(config, counterparts)
    require_agreement(config, contradictions)
    params = _params(config, "scheduler")
    decays = "total_num_steps" in params
    min_lr = params.get("warmup_min_lr", keys.AUTO)
    return Schedule(
        min_lr=0.0 if min_lr == keys.AUTO else float(min_lr),
        max_lr=params.get("warmup_max_lr", _DEFAULT_RATE if decays else None),
        warmup_steps=max(_MIN_WARMUP_STEPS, int(params.get("warmup_num_steps", _DEFAULT_WARMUP_STEPS))),
        is_logarithmic=params.get("warmup_type", "log") == "log",
        total_steps=total_steps if decays else None,
    )


def _params(config: Config, section: str) -> dict[str, Any]:
    prefix = f"{section}.params."
    return {key.removeprefix(prefix): value for key, value in config.values.items() if key.startswith(prefix)}
