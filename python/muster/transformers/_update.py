"""The gradient and the update of one step, computed with the trainer's own methods."""

import math
from typing import Any

import torch

from muster._run import Run
from muster._step import Step
from muster.transformers import _trl
from muster.transformers._batches import count_labels

# The value that `clip_grad_norm_` adds to the norm.
_EPSILON = 1e-6


def backward(trainer: Any, model: Any, run: Run, step: Step, batch: Any) -> None:
    """Compute the gradient of a micro-batch, weighted so that the step equals one large batch."""
    (batch,), num_items = trainer.get_batch_samples(iter([batch]), 1, trainer.args.device)
    weight = count_labels(batch) if num_items is None else float(num_items)
    if weight is not None:
        step.weigh(weight)
    step.add(flos=float(trainer.floating_point_ops(batch)), input_tokens=_count_input_tokens(trainer, batch))
    if weight != 0:
        with _trl.counting_tokens(trainer, step):
            loss = trainer.training_step(model, batch, num_items)
        run.log(loss=loss, **_trl.take_metrics(trainer, "train"))


def clip_gradients(trainer: Any) -> float:
    """Clip the step's gradients, and return their norm before that."""
    if trainer.accelerator.scaler is not None and _has_gradients(trainer):
        trainer.accelerator.scaler.unscale_(trainer.optimizer)
    gradients = [parameter.grad for parameter in trainer.model.parameters() if parameter.grad is not None]
    norm = float(torch.stack(torch._foreach_norm(gradients)).norm()) if gradients else 0.0
    # Unlike `clip_grad_norm_`, this saves a pass over gradients that are below the limit.
    if math.isfinite(norm) and 0 < (trainer.args.max_grad_norm or 0) < norm + _EPSILON:
        torch._foreach_mul_(gradients, trainer.args.max_grad_norm / (norm + _EPSILON))
    return norm


def step_optimizer(trainer: Any) -> bool:
    """Update the parameters. Returns False if the ``GradScaler`` skipped the update."""
    scaler = trainer.accelerator.scaler
    if scaler is None or not _has_gradients(trainer):
        trainer.optimizer.step()
        return True
    scale = scaler.get_scale()
    scaler.step(trainer.optimizer)
    scaler.update()
    return scaler.get_scale() >= scale


def _has_gradients(trainer: Any) -> bool:
    return any(parameter.grad is not None for parameter in trainer.model.parameters())


def _count_input_tokens(trainer: Any, batch: Any) -> int:
    mode, name = trainer.args.include_num_input_tokens_seen, getattr(trainer.model, "main_input_name", "input_ids")
    if mode in ("no", False) or name not in batch:
        return 0
    if mode == "non_padding" and "attention_mask" in batch:
        return int(batch["attention_mask"].sum())
    if mode == "non_padding" and (padding := getattr(trainer.processing_class, "pad_token_id", None)) is not None:
        return int((batch[name] != padding).sum())
    return batch[name].numel()
