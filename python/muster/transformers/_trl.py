"""Support for TRL's trainers. They collect metrics in attributes, which cover only one rank's micro-batches."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from statistics import fmean
from typing import Any

from muster._adapter.overrides import overriding

# The name of the running total of training tokens.
NUM_TOKENS = "num_tokens"


def has_metrics(trainer: Any) -> bool:
    """Return whether a trainer collects metrics as TRL's ``SFTTrainer`` does."""
    return hasattr(trainer, "_metrics") and hasattr(trainer, "_total_train_tokens")


def take_metrics(trainer: Any, mode: str) -> dict[str, float]:
    """Remove the metrics of the ``"train"`` or ``"eval"`` batches since the last call, and return their means."""
    if not has_metrics(trainer):
        return {}
    means = {name: fmean(values) for name, values in trainer._metrics[mode].items() if values}
    trainer._metrics[mode].clear()
    if mode == "train":
        means.pop(NUM_TOKENS, None)
    return means


@contextmanager
def counting_tokens(trainer: Any, add: Callable[..., None]) -> Iterator[None]:
    """Pass the tokens that the trainer counts in a micro-batch to ``add``, and leave its own total unchanged."""
    before = getattr(trainer, "_total_train_tokens", 0)
    yield
    if has_metrics(trainer):
        add(**{NUM_TOKENS: trainer._total_train_tokens - before})
        trainer._total_train_tokens = before


@contextmanager
def hiding_router_divisor(trainer: Any) -> Iterator[None]:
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
