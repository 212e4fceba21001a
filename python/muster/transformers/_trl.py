"""Support for TRL's trainers. They collect metrics in attributes, which cover only one rank's micro-batches."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import fmean
from typing import Any

from torch import nn
from transformers import Trainer

from muster._adapter.overrides import overriding
from muster._adapter.refusals import reject
from muster._scan.exclusions import declare_local
from muster._tensors import traversal
from muster.transformers import _internals as internals

# The name of the running total of training tokens.
NUM_TOKENS = "num_tokens"


def has_metrics(trainer: Trainer) -> bool:
    """Return whether a trainer collects metrics as TRL's ``SFTTrainer`` does."""
    return internals.trl_metrics.exists(trainer) and internals.trl_num_tokens.exists(trainer)


def take_metrics(trainer: Trainer, mode: str) -> dict[str, float]:
    """Remove the metrics of the ``"train"`` or ``"eval"`` batches since the last call, and return their means."""
    if not has_metrics(trainer):
        return trainer._launch_mode.take_tool_metrics(trainer, mode)
    means = {name: fmean(values) for name, values in internals.trl_metrics(trainer)[mode].items() if values}
    internals.trl_metrics(trainer)[mode].clear()
    if mode == "train":
        means.pop(NUM_TOKENS, None)
    return means


def take_stored_metrics(trainer: Trainer, mode: str) -> dict[str, float]:
    """Like :func:`take_metrics`, for the attribute in which TRL 0.x and the fine-tuning tools store metrics."""
    stored = internals.stored_metrics.get(trainer, {}).get(mode, {})
    means = {}
    for name, entry in stored.items():
        if isinstance(entry, dict) and entry["reduction"] != "mean":
            reject(f"the metric {name} with the reduction {entry['reduction']!r}")
        values = entry["values"] if isinstance(entry, dict) else entry
        if values:
            means[name.removeprefix("eval_")] = fmean(map(float, values))
    stored.clear()
    return means


def freeze_reference(trainer: Trainer) -> list[tuple[str, nn.Parameter]]:
    """Freeze and return the parameters that only the reference model has."""
    shared = set(traversal.parameters(trainer.model))
    own = [
        (name, each) for name, each in traversal.named_parameters(trainer.ref_model, "ref_model") if each not in shared
    ]
    for _, parameter in own:
        parameter.requires_grad_(False)
    return own


def declare_rebound_attributes_local(model: nn.Module) -> None:
    """Disregard what TRL rebinds when it turns off activation checkpointing and adapters for a reference pass."""
    declare_local(model, "forward", "prepare_inputs_for_generation")
    for module in traversal.modules(model):
        if "active_adapter" in vars(module):
            declare_local(module, "active_adapter")
        if internals.checkpointing_function.exists(module):
            declare_local(module, internals.checkpointing_function.name)


@contextmanager
def counting_tokens(trainer: Trainer, add: Callable[..., None]) -> Iterator[None]:
    """Pass the tokens that the trainer counts in a micro-batch to ``add``, and leave its own total unchanged."""
    before = internals.trl_num_tokens.get(trainer, 0)
    yield
    if has_metrics(trainer):
        add(**{NUM_TOKENS: internals.trl_num_tokens(trainer) - before})
        internals.trl_num_tokens.set(trainer, before)


@contextmanager
def hiding_router_divisor(trainer: Trainer) -> Iterator[None]:
    """Hide that ``SFTTrainer`` divides a router's loss by the number of batches, or the whole loss would be divided."""
    is_sft = any(base.__module__ == "trl.trainer.sft_trainer" for base in type(trainer).__mro__)
    if not (is_sft and getattr(trainer, "aux_loss_enabled", False)):
        yield
        return
    original = trainer.compute_loss

    def compute_loss(*args: Any, **kwargs: Any) -> Any:
        with overriding(trainer, current_gradient_accumulation_steps=1):
            return original(*args, **kwargs)

    with overriding(trainer, compute_loss=compute_loss):
        yield
