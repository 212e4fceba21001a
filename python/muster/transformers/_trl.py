"""Support for TRL's trainers. They collect metrics in attributes, which cover only one rank's micro-batches."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import fmean
from typing import Any

from transformers import Trainer

from muster._adapter.overrides import overriding
from muster.transformers import _internals as internals

# The name of the running total of training tokens.
NUM_TOKENS = "num_tokens"


def has_metrics(trainer: Trainer) -> bool:
    """Return whether a trainer collects metrics as TRL's ``SFTTrainer`` does."""
    return internals.trl_metrics.exists(trainer) and internals.trl_num_tokens.exists(trainer)


def take_metrics(trainer: Trainer, mode: str) -> dict[str, float]:
    """Remove the metrics of the ``"train"`` or ``"eval"`` batches since the last call, and return their means."""
    if not has_metrics(trainer):
        return {}
    means = {name: fmean(values) for name, values in internals.trl_metrics(trainer)[mode].items() if values}
    internals.trl_metrics(trainer)[mode].clear()
    if mode == "train":
        means.pop(NUM_TOKENS, None)
    return means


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
