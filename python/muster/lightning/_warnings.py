"""Adapts the warnings of ``muster.Run`` to Lightning, so that their advice names Lightning's hooks and options."""

from torchmetrics import Metric, MetricCollection

from muster._checks.monitor import SPLIT_TOPICS, Warnings
from muster._loop.step import Step

_NO_SPLIT_ADVICE = "keep batches whole, with as many shards as accumulate_grad_batches"

# The advice that replaces the last clause of a warning.
_ADVICE = {
    "weights": f'return {{"loss": loss, "loss_denominator": n}} from training_step, or {_NO_SPLIT_ADVICE}',
    "sum": f"use a mean, or {_NO_SPLIT_ADVICE}",
    "nonlinear": f"use a mean of per-sample losses, or {_NO_SPLIT_ADVICE}",
    "mixing": _NO_SPLIT_ADVICE,
    "batch norm": f"use GroupNorm or LayerNorm, or {_NO_SPLIT_ADVICE}",
    "buffer": "this is right for a running mean, but count or sum with torchmetrics or in on_train_batch_end",
    "gradient": "change gradients in on_before_optimizer_step",
    "data": "change parameters in on_train_batch_end",
    "early change": "change them in on_train_batch_end or on_train_epoch_end",
    "attribute": "unless it is a cache, make it a persistent buffer or an attribute of the LightningModule",
}


def translate_advice(warnings: Warnings) -> None:
    """Make the warnings name Lightning's hooks and options."""
    warnings.advice = _ADVICE
    # The modes of all submodules are saved.
    warnings.topics.add("mode")


def suppress_inapplicable_warnings(step: Step, is_split: bool) -> None:
    """Turn off warnings about splitting if batches are not split, and about attributes that the trainer saves."""
    monitor = step._monitor
    if not is_split:
        monitor._warnings.topics.update(SPLIT_TOPICS)
    saved = {
        id(vars(part)) for name, part in monitor._modules if not name or isinstance(part, Metric | MetricCollection)
    }
    monitor._attributes = [attribute for attribute in monitor._attributes if id(attribute[1]) not in saved]
