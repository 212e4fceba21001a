"""Checks that reject the options, callbacks and modules that would give incorrect results on Muster."""

import inspect
from collections.abc import Mapping
from typing import Any, NoReturn

from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint

from muster._adapter.replacements import Replacement, find_replacements
from muster._plan import launch_plan
from muster._warnings import refusal_error
from muster.lightning import _internals as internals
from muster.lightning._packages import PACKAGE

LIGHTNING_PACKAGES = ("lightning", "lightning_fabric", "lightning_utilities", "pytorch_lightning")

_TORCHRUN_MODE = (
    "or keep Lightning's own Trainer, which `muster run` starts as torchrun would (see docs/guides/torchrun.md)"
)

_PRECISIONS = ("32-true", "bf16-mixed", "16-mixed", "bf16-true")

_CLOCK_REASON = "each rank would decide by its own clock"
_TRIALS_REASON = "its trial runs would count as training; find the value in a separate run"
_AVERAGING_REASON = "its averaged model is not part of the state that survives a failure"

# Maps each unsupported base class to the reason. The keys are names, because older Lightning versions lack some.
_REFUSED_CLASSES = {
    "Timer": f"{_CLOCK_REASON}; use max_steps in place of it or of max_time",
    "BatchSizeFinder": _TRIALS_REASON,
    "LearningRateFinder": _TRIALS_REASON,
    "GradientAccumulationScheduler": "the global batch size of a run is fixed; use accumulate_grad_batches",
    "StochasticWeightAveraging": _AVERAGING_REASON,
    "WeightAveraging": _AVERAGING_REASON,
    "ModelPruning": "it replaces parameters during training",
    "BaseFinetuning": "it adds parameter groups during training; give the optimizer all parameters, and set their"
    " requires_grad in on_train_epoch_start",
    "SpikeDetection": "its running mean and its list of bad batches would differ between ranks",
    "AsyncCheckpointIO": "a checkpoint that is written in the background could be lost with its process",
    "XLAAccelerator": "only CPU and CUDA devices are supported",
    "MPSAccelerator": "only CPU and CUDA devices are supported",
}


def refuse(feature: str, reason: str) -> NoReturn:
    """Raise the error for an unsupported feature."""
    if launch_plan().adapted_replicas:
        raise refusal_error(
            f"--adapt does not support {feature}: {reason}. To keep it, run without --adapt", NotImplementedError
        )
    raise NotImplementedError(f"muster.lightning does not support {feature}: {reason}. Remove it, {_TORCHRUN_MODE}")


def check_placement(options: Mapping[str, Any], advises_on_ddp: bool) -> None:
    """Reject the arguments that would make Lightning launch or connect processes itself.

    With ``advises_on_ddp``, the error for a DDP strategy tells how to keep its global batch.
    """
    strategy = options.get("strategy", "auto")
    devices = options.get("devices", "auto")
    batch_size_advice = (
        "use `muster run --nproc N`, and multiply accumulate_grad_batches by N to keep DDP's global batch"
    )
    if _is_model_parallel(strategy):
        refuse("ModelParallelStrategy without replica groups", "it needs `muster run --group-size K`")
    if strategy not in ("auto", "single_device"):
        name = _name_of(strategy)
        is_ddp = "ddp" in name.lower() and advises_on_ddp
        refuse(f"strategy={name}", batch_size_advice if is_ddp else _sharding_advice(strategy))
    if devices not in ("auto", 1, "1", [0], "0,"):
        refuse(f"devices={devices!r}", f"Muster gives each rank one device; {batch_size_advice}")
    if options.get("num_nodes", 1) != 1:
        refuse(f"num_nodes={options['num_nodes']}", f"Muster places the ranks; {batch_size_advice}")
    if options.get("sync_batchnorm"):
        refuse("sync_batchnorm=True", "shards exchange nothing during the forward pass")


def check_group(options: Mapping[str, Any]) -> None:
    """Reject the arguments that a replica group does not support."""
    if not _is_model_parallel(strategy := options.get("strategy", "auto")):
        refuse(
            f"strategy={_name_of(strategy)} in a replica group",
            f"--group-size needs FSDP2 or tensor parallelism; {_sharding_advice(strategy)}",
        )
    if launch_plan().group_setting("is_elastic"):
        refuse("--elastic-group", "the batches and the gradient's norm would depend on the size of the group")
    if options.get("sync_batchnorm"):
        refuse("sync_batchnorm=True", "replica groups exchange nothing during the forward pass")


def check_fit(trainer: Trainer) -> None:
    """Reject a module, callback or option that ``fit`` does not support."""
    module = trainer.lightning_module
    if not module.automatic_optimization:
        refuse(
            f"manual optimization (automatic_optimization = False in {type(module).__name__})",
            "a step can update the weights only once, after all ranks have their gradients; for several optimizers,"
            " write a loop with muster.Run and rounds",
        )
    for step in ("training_step", "validation_step"):
        if "dataloader_iter" in inspect.signature(getattr(module, step)).parameters:
            refuse(f"the dataloader_iter argument of {step}", "Muster decides which samples each rank reads")
    if trainer.precision not in _PRECISIONS:
        refuse(f"precision={trainer.precision!r}", f"the supported values are {', '.join(_PRECISIONS)}")
    if trainer.reload_dataloaders_every_n_epochs:
        refuse("reload_dataloaders_every_n_epochs", "the number of batches per epoch must be known at the start")
    if internals.validation_time_interval.get(trainer, None) is not None:
        refuse("a time as val_check_interval", f"{_CLOCK_REASON}; pass a number of batches")
    for part in (*trainer.callbacks, trainer.strategy.checkpoint_io, trainer.accelerator):
        for base in type(part).__mro__:
            if base.__name__ in _REFUSED_CLASSES and base.__module__.startswith((f"{PACKAGE}.", "lightning_fabric.")):
                refuse(type(part).__name__, _REFUSED_CLASSES[base.__name__])
        if isinstance(part, ModelCheckpoint) and internals.checkpoint_time_interval(part) is not None:
            refuse("ModelCheckpoint(train_time_interval=...)", f"{_CLOCK_REASON}; use every_n_train_steps")
        trainer._launch_mode.check_callback(part)


def check_replacements(trainer: Trainer) -> None:
    """Reject the overrides and patches that ``fit`` would ignore."""
    reason = "Muster runs its own training loop, which calls the hooks of the module and the callbacks"
    if not any(map(_is_own, type(trainer.fit_loop).__mro__)):
        refuse(f"replacing trainer.fit_loop with a {type(trainer.fit_loop).__name__}", reason)
    for part, names in internals.skipped_methods(trainer):
        for replacement in find_replacements(part, names, LIGHTNING_PACKAGES):
            if not _overrides_own_method(part, replacement):
                refuse(str(replacement), f"{reason}, but not this method")


def _overrides_own_method(part: object, replacement: Replacement) -> bool:
    """Return whether a replacement takes precedence over Muster's version of the method, and is therefore called."""
    classes = type(part).__mro__
    start = 0 if replacement.owner is part else classes.index(replacement.owner)
    return any(_is_own(base) and replacement.name in vars(base) for base in classes[start:])


def _is_own(kind: type) -> bool:
    return kind.__module__.startswith("muster.")


def _sharding_advice(strategy: object) -> str:
    """Return the FSDP2 settings that correspond to a strategy."""
    advice = "to shard a model, use ModelParallelStrategy with `muster run --group-size K`"
    name = _name_of(strategy).lower()
    if "deepspeed" in name:
        config = getattr(strategy, "config", None) or {}
        reshards = "stage_3" in name or config.get("zero_optimization", {}).get("stage") == 3
    elif "fsdp" in name:
        reshards = str(getattr(strategy, "sharding_strategy", "FULL_SHARD")).endswith(("FULL_SHARD", "HYBRID_SHARD"))
    else:
        return advice
    return f"{advice}, and call FSDP2's fully_shard(..., reshard_after_forward={reshards}) in configure_model"


def _is_model_parallel(strategy: object) -> bool:
    return any(base.__name__ == "ModelParallelStrategy" for base in type(strategy).__mro__)


def _name_of(strategy: object) -> str:
    return repr(strategy) if isinstance(strategy, str) else type(strategy).__name__
