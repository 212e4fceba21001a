"""The gradient and the update of one step, computed with the trainer's own methods."""

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from transformers import Trainer

from muster._adapter.run import AdapterRun
from muster._adapter.splitting import SplitMode
from muster._internals import operators, pytorch
from muster._loop.step import Step
from muster._tensors import traversal
from muster._tensors.dtensor import whole
from muster._types import Batch
from muster.transformers import _internals as internals
from muster.transformers import _process_factor, _trl
from muster.transformers._batches import Batching, count_labels, to_device
from muster.transformers._label_counts import CountedBatch

# The value that `clip_grad_norm_` adds to the norm.
_EPSILON = 1e-6


class Divisor(torch.Tensor):
    """A scalar tensor that records whether it was used in a computation."""

    is_used = False

    @classmethod
    def __torch_function__(
        cls, func: Any, types: Sequence[type], args: Any = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is torch.Tensor.to and isinstance(args[0], cls):
            # It is already on the trainer's device.
            return args[0]
        if func.__name__ != "__get__":
            for value in (*args, *(kwargs or {}).values()):
                if isinstance(value, cls):
                    value.is_used = True
        with pytorch.ignoring_subclasses():
            return func(*args, **(kwargs or {}))


def backward(
    trainer: Trainer, model: nn.Module, run: AdapterRun, step: Step, counted: CountedBatch, batching: Batching
) -> dict[str, float]:
    """Compute the gradient of a micro-batch, and set its weight in the step's mean. Returns the trainer's own metrics.

    The stock trainer sums the losses of a step's batches. Each loss may be divided by the step's number of labels, by
    its number of batches, or by neither. The method signatures do not show which applies, so both divisors record
    whether they were used, for :func:`stock_scale`.
    """
    batch, count, is_mean_count = counted
    count_inputs(trainer, step, batch)
    step.add(micro_batches=1)
    if (num_labels := count_labels(batch)) == 0 and not is_mean_count:
        step.weigh(0)
        return {}
    # The all-reduce can overlap with the backward pass only if the weight is known by then. This is its usual value.
    is_split = batching.is_split(step.num_shards, run.split_mode)
    weight: float | None = num_labels if is_split else batching.per_device
    if is_split and run.split_mode is SplitMode.BY_SAMPLES:
        weight = step.num_samples
    elif count is not None and not is_mean_count:
        weight = float(count)
    if run.was_loss_mean and not is_split:
        step.weigh(batching.per_device)
    elif weight:
        step.weigh(weight)
    with _trl.counting_tokens(trainer, step.add):
        loss, is_mean, is_divided = training_step(trainer, model, batch, count)
    metrics = _trl.take_metrics(trainer, "train")
    run.log(loss=loss, **metrics)
    step.add(losses=1, means=int(is_mean), divided=int(is_divided))
    step.add(**trainer._profile.take_counts(trainer))
    run.was_loss_mean = is_mean
    if not is_mean:
        step.weigh(weight or 0)
    elif not is_split:
        step.weigh(batching.per_device)
    return metrics


def count_inputs(trainer: Trainer, step: Step, batch: Batch) -> None:
    """Add a micro-batch's operations and input tokens to the step's sums."""
    step.add(flos=float(trainer.floating_point_ops(batch)), input_tokens=_count_input_tokens(trainer, batch))


def trial_backward(trainer: Trainer, model: nn.Module, batch: Batch, num_samples: int) -> tuple[float, float]:
    """Compute a gradient outside of training. Returns the loss, and the weight that :func:`backward` gives a part."""
    (batch,), count = trainer.get_batch_samples(iter([batch]), 1, trainer.args.device)
    if (num_labels := count_labels(batch)) == 0:
        return 0.0, 0.0
    with trainer.callback_handler.muted():
        loss, is_mean, _ = training_step(trainer, model, batch, count)
    weight = num_labels if count is None else float(count)
    return float(loss), weight or (num_samples if is_mean else 0)


def training_step(trainer: Trainer, model: nn.Module, batch: Batch, count: Any) -> tuple[torch.Tensor, bool, bool]:
    """Return the loss, whether it ignored ``count``, and whether it was divided by the number of batches."""
    device = trainer.args.device
    num_batches = torch.ones((), dtype=torch.long, device=device).as_subclass(Divisor)
    trainer.current_gradient_accumulation_steps = num_batches
    try:
        with _trl.hiding_router_divisor(trainer), _process_factor.in_training(trainer, count) as total:
            num_items = None if total is None else torch.as_tensor(total, device=device).as_subclass(Divisor)
            loss = trainer.training_step(model, to_device(trainer, batch), num_items)
    finally:
        trainer.current_gradient_accumulation_steps = 1
    return loss, num_items is None or not num_items.is_used, num_batches.is_used


def stock_scale(step: Step, batching: Batching, is_split: bool) -> float:
    """Return the factor that turns the mean over a step's micro-batches into the stock trainer's loss."""
    sums = step.sums
    num_batches = float(sums.get("micro_batches", 1))
    num_losses = float(sums.get("losses", 1))
    if is_split:
        num_batches = num_losses = min(batching.num_batches, math.ceil(step.batch_size / batching.per_device))
    multiplier = num_losses / batching.num_replicas if sums.get("means") else 1
    divisor = num_batches / batching.num_replicas if sums.get("divided") else 1
    return multiplier / divisor


def clip_gradients(trainer: Trainer, scale: float) -> float:
    """Multiply the step's gradients by ``scale`` and clip them. Returns their norm before clipping."""
    gradients = _unscaled_gradients(trainer)
    norm = scale * float(torch.stack(operators.norm_of_each(gradients)).norm()) if gradients else 0.0
    # Unlike `clip_grad_norm_`, this saves a pass over gradients that are below the limit.
    if math.isfinite(norm) and 0 < (trainer.args.max_grad_norm or 0) < norm + _EPSILON:
        scale *= trainer.args.max_grad_norm / (norm + _EPSILON)
    if gradients and scale != 1:
        operators.scale_each(gradients, scale)
    return norm


def clip_with_trainer(trainer: Trainer, model: nn.Module, scale: float) -> float:
    """Act like :func:`clip_gradients`, but through the same calls as the stock loop, because one is replaced."""
    gradients = _unscaled_gradients(trainer)
    if not gradients:
        return 0.0
    if scale != 1:
        operators.scale_each(gradients, scale)
    limit = trainer.args.max_grad_norm or 0
    if internals.TRAINER_CLIPS:
        clipped = internals.clip_gradients(trainer, model) if limit > 0 else None
        norm = internals.gradient_norm(trainer, model, grad_norm=clipped)
    else:
        norm = trainer.accelerator.clip_grad_norm_(model.parameters(), limit) if limit > 0 else None
    if norm is None:
        norm = torch.stack(operators.norm_of_each(gradients)).norm()
    return float(whole(norm))


def step_optimizer(trainer: Trainer) -> bool:
    """Update the parameters. Returns False if the ``GradScaler`` skipped the update."""
    scaler = trainer.accelerator.scaler
    if scaler is None or not _has_gradients(trainer):
        trainer.optimizer.step()
        return True
    scale = scaler.get_scale()
    scaler.step(trainer.optimizer)
    scaler.update()
    return scaler.get_scale() >= scale


def _unscaled_gradients(trainer: Trainer) -> list[torch.Tensor]:
    if trainer.accelerator.scaler is not None and _has_gradients(trainer):
        trainer.accelerator.scaler.unscale_(trainer.optimizer)
    return [parameter.grad for parameter in traversal.parameters(trainer.model) if parameter.grad is not None]


def _has_gradients(trainer: Trainer) -> bool:
    return any(parameter.grad is not None for parameter in traversal.parameters(trainer.model))


def _count_input_tokens(trainer: Trainer, batch: Batch) -> int:
    mode = trainer.args.include_num_input_tokens_seen
    name = getattr(trainer.model, "main_input_name", "input_ids")
    if mode in ("no", False) or name not in batch:
        return 0
    if mode == "non_padding" and "attention_mask" in batch:
        return int(batch["attention_mask"].sum())
    if mode == "non_padding" and (padding := getattr(trainer.processing_class, "pad_token_id", None)) is not None:
        return int((batch[name] != padding).sum())
    return batch[name].numel()
