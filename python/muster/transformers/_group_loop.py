"""The training loop of a trainer with FSDP2 in a replica group. Accelerate sees the group as its whole world."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.distributed.fsdp import register_fsdp_forward_method
from torch.utils.data import DataLoader

from muster._adapter.groups import GroupAdapterRun, broadcast, saving_optimizers
from muster._data.sources import Source
from muster._groups.fsdp import FsdpModules
from muster._host.console import print_line
from muster._internals import operators
from muster._loop.step import Step
from muster._tensors.dtensor import whole
from muster._types import Batch
from muster.transformers import _trl, _update
from muster.transformers._batches import count_labels
from muster.transformers._checkpoints import Checkpoints
from muster.transformers._evaluation import TrainerEvaluator
from muster.transformers._loop import Loop
from muster.transformers._options import reject_in_group
from muster.transformers._rounds import group_loader
from muster.transformers._setup import Preparation


class _GroupCheckpoints(Checkpoints):
    """Checkpoints that all members of the first group save together."""

    def _agree(self, value: object) -> Any:
        return broadcast(value)

    def _save_stock_files(self) -> None:
        trainer = self._trainer
        FsdpModules([trainer.model]).reshard()
        with saving_optimizers([trainer.optimizer]):
            super()._save_stock_files()
        trainer.accelerator.wait_for_everyone()

    def _write(self) -> None:
        super()._write()
        # Any member's `on_save` may read the checkpoint.
        self._trainer.accelerator.wait_for_everyone()


class _GroupEvaluator(TrainerEvaluator):
    """Has one group run the stock ``evaluate``, which divides the batches among its members."""

    def _plan_chunks(self) -> None:
        """Leave the evaluation in one chunk."""


class _GroupPreparation(Preparation):
    def loader(self, prepared: Any) -> DataLoader[Any]:
        return group_loader(prepared, self._trainer.accelerator.num_processes)

    def model_and_optimizer(self, max_steps: int) -> Any:
        trainer = self._trainer
        # An evaluation before training has already sharded the model, and left some parameters gathered.
        FsdpModules([trainer.model]).reshard()
        trainer.create_optimizer()
        if self._wrapped_model() is not trainer.model:
            reject_in_group("a _wrap_model that returns another module")
        # This puts the sharded parameters into the optimizer. The loop does not need Accelerate's wrapper around it.
        trainer.model, _ = trainer.accelerator.prepare(trainer.model, trainer.optimizer)
        trainer.create_optimizer_and_scheduler(num_training_steps=max_steps)
        if hasattr(trainer.model, "generate"):
            register_fsdp_forward_method(trainer.model, "generate")
        return trainer.model


class FsdpLoop(Loop):
    """One call of ``trainer.train`` in a replica group."""

    preparation_type = _GroupPreparation
    _checkpoints_type = _GroupCheckpoints
    _evaluator_type = _GroupEvaluator
    _run: GroupAdapterRun

    def _create_run(self, *parts: Any, **options: Any) -> GroupAdapterRun:
        return GroupAdapterRun(*parts, data_mesh=FsdpModules(parts).meshes()[0], **options)

    def _create_source(self) -> Source:
        # Even a group with one member reads in rounds.
        return self._rounds_source()

    def _backward(self, step: Step, batch: Batch) -> None:
        trainer = self._trainer
        # Unless it is a mean, the count covers the batches of all members.
        batch, count, is_mean_count = self._labels.count(step, batch)
        _update.count_inputs(trainer, step, batch)
        has_labels = count_labels(batch) != 0
        per_device = self._setup.batching.per_device
        with self._counting_once(step) as sums:
            sums["micro_batches"] = 1
            if count is not None and count == 0:
                step.weigh(0)
                return
            # The all-reduce between groups can overlap with the backward pass only if the weight is known by then.
            expects_mean = count is None or is_mean_count or self._run.was_loss_mean
            step.weigh(per_device if expects_mean else count)
            loss, is_mean, is_divided = _update.training_step(trainer, self._setup.model, batch, count)
            sums.update(losses=1, means=int(is_mean), divided=int(is_divided))
        self._run.was_loss_mean = is_mean
        step.weigh(per_device if is_mean or is_mean_count else count)
        step.add(**trainer._profile.take_counts(trainer))
        metrics = _trl.take_metrics(trainer, "train")
        # A member without labels has to take part in the collectives, but its mean is NaN.
        if has_labels or not is_mean:
            self._run.log(loss=loss, **metrics)

    @contextmanager
    def _counting_once(self, step: Step) -> Iterator[dict[str, int]]:
        """Add up values that describe a whole round, and that all members know. TRL's number of tokens is one."""
        sums: dict[str, int] = {}
        with _trl.counting_tokens(self._trainer, sums.update):
            yield sums
        if self._args.process_index == 0:
            step.add(**sums)

    def _is_split(self, step: Step) -> bool:
        return False

    def _clip_gradients(self, scale: float) -> float:
        if self._has_own_clipping:
            return super()._clip_gradients(scale)
        parameters = [parameter for parameter in self._trainer.model.parameters() if parameter.grad is not None]
        if not parameters:
            return 0.0
        if scale != 1:
            operators.scale_each([parameter.grad for parameter in parameters], scale)
        limit = max(self._args.max_grad_norm or 0, 0) or math.inf
        return float(whole(torch.nn.utils.clip_grad_norm_(parameters, limit)))

    def _print_batch_size(self, step: Step) -> None:
        batching = self._setup.batching
        option = "gradient_accumulation_steps" + (" x --shards" if batching.num_replicas > 1 else "")
        text = self._run.describe_batches(batching.per_device, batching.num_batches // batching.width, option)
        print_line(text + self._resume_note())
