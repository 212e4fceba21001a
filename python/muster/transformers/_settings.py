"""The settings of a trainer that tell one experiment from another."""

from typing import Any

from transformers import Trainer

from muster._state.experiment import numeric_settings

# The arguments that affect the weights. The run itself compares those of the optimizer, the seed and the global batch.
_ARGUMENTS = (
    "bf16",
    "data_seed",
    "fp16",
    "label_smoothing_factor",
    "lr_scheduler_kwargs",
    "lr_scheduler_type",
    "max_grad_norm",
    "neftune_noise_alpha",
    "warmup_ratio",
    "warmup_steps",
)


def settings_of(trainer: Trainer) -> dict[str, Any]:
    """Return the relevant training arguments, and the numbers in the configurations of the model and its adapters."""
    arguments = {name: getattr(trainer.args, name, None) for name in _ARGUMENTS}
    settings = {name: getattr(value, "value", value) for name, value in arguments.items()}
    configs = {"config": getattr(trainer.model, "config", None)}
    configs.update({f"peft_config.{name}": each for name, each in getattr(trainer.model, "peft_config", {}).items()})
    for name, config in configs.items():
        settings.update(numeric_settings(getattr(config, "__dict__", {}), prefix=f"{name}."))
    # Activation checkpointing turns this off.
    settings.pop("config.use_cache", None)
    if hasattr(trainer, "_deepspeed_settings"):
        settings.update(trainer._deepspeed_settings())
    return settings
