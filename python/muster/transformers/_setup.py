"""Prepares a trainer's loader, model, optimizer and state, as the stock loop does before its first step."""

import math
from dataclasses import dataclass
from typing import Any

from torch import nn
from torch.utils.data import IterableDataset
from transformers import Trainer, TrainerControl, TrainerState
from transformers.trainer_utils import has_length

from muster._data.loader_parts import first_base
from muster._tensors import traversal
from muster.transformers import _internals as internals
from muster.transformers._batches import Batching, plain_loader
from muster.transformers._methods import replaced
from muster.transformers._rounds import in_rounds


@dataclass(frozen=True)
class Setup:
    """The inputs of the training loop."""

    batching: Batching
    num_shards: int
    not_finite: str
    # The modules and parameters that callbacks may freeze and unfreeze.
    unfreeze: list[Any]
    # A `DataLoader`, or a wrapper around one.
    loader: Any
    # None if the dataset has no length.
    steps_per_epoch: int | None
    # The model with mixed precision and compilation applied.
    model: nn.Module

    def max_epochs(self, max_steps: int) -> int | None:
        """Return the number of epochs after which training ends, even if a sampler has overestimated its length."""
        if self.steps_per_epoch is None or isinstance(first_base(self.loader).dataset, IterableDataset):
            return None
        return math.ceil(max_steps / self.steps_per_epoch)

    def epoch_at(self, epoch: int, index: int, max_steps: int) -> float:
        """Return ``TrainerState.epoch`` after ``index`` steps of an epoch."""
        if self.steps_per_epoch is None:
            return epoch + index / max_steps
        return epoch + min(1.0, index * self.batching.num_batches / len(self.loader))


class Preparation:
    """The parts of :func:`prepare` that differ in a replica group."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer

    def loader(self, prepared: Any) -> Any:
        """Return the loader with the batches of all ranks, given Accelerate's."""
        return plain_loader(prepared)

    def model_and_optimizer(self, max_steps: int) -> Any:
        """Create the optimizer and the scheduler, and return the model to train."""
        trainer = self._trainer
        trainer.create_optimizer_and_scheduler(num_training_steps=max_steps)
        model = self._wrapped_model()
        # The stock trainer leaves a wrapper to handle devices and precision itself.
        return trainer.accelerator.prepare_model(model) if model is trainer.model else model

    def _wrapped_model(self) -> nn.Module:
        trainer = self._trainer
        if replaced(trainer, internals.WRAPPING_METHODS):
            return internals.wrap_model(trainer, trainer.model)
        return trainer.model


def prepare(
    trainer: Trainer,
    preparation: Preparation,
    batching: Batching,
    num_shards: int,
    not_finite: str,
    unfreeze: list[Any],
) -> Setup:
    """Prepare ``trainer`` for one call of ``train``."""
    args = trainer.args
    trainer.accelerator.free_memory()
    prepared = trainer.get_train_dataloader()
    loader = in_rounds(preparation.loader(prepared), batching.num_processes, trainer.accelerator.even_batches)
    base = first_base(loader)
    size = base.batch_size or getattr(base.batch_sampler, "batch_size", None) or batching.per_device
    trainer._launch_mode.check_loader(size, batching)
    steps_per_epoch = math.ceil(len(loader) / batching.num_batches) if has_length(loader) else None
    if steps_per_epoch == 0:
        raise ValueError("the training set has no batches; check that it found its files, and dataloader_drop_last")
    max_steps = args.max_steps if args.max_steps > 0 else math.ceil(args.num_train_epochs * (steps_per_epoch or 0))

    # Transformers 5 has already enabled gradient checkpointing in `train`. Its newer versions warn about the old name.
    flag = "is_activation_checkpointing" if hasattr(args, "activation_checkpointing") else "is_gradient_checkpointing"
    if args.gradient_checkpointing and not getattr(trainer.model, flag, True):
        trainer.model.gradient_checkpointing_enable(gradient_checkpointing_kwargs=args.gradient_checkpointing_kwargs)
    if internals.has_created_scheduler(trainer) and trainer.lr_scheduler is not None:
        # Detach the old scheduler, because `Run` warns about schedulers of its optimizer that it does not save.
        trainer.lr_scheduler.optimizer = None
        trainer.lr_scheduler = None
        internals.has_created_scheduler.set(trainer, False)
    model = trainer.model_wrapped = preparation.model_and_optimizer(max_steps)
    model.train()

    trainer.state = TrainerState(train_batch_size=batching.per_device)
    trainer.control = TrainerControl()
    trainer.state.compute_steps(args, max_steps)
    trainer.state.init_training_references(trainer, max_steps, math.ceil(max_steps / (steps_per_epoch or 1)), None)
    trainer.state.epoch = 0.0
    for name in ("model", "optimizer", "lr_scheduler"):
        setattr(trainer.callback_handler, name, getattr(trainer, name))
    trainer.callback_handler.train_dataloader = prepared
    trainable = [parameter for parameter in traversal.parameters(trainer.model) if parameter.requires_grad]
    return Setup(batching, num_shards, not_finite, unfreeze + trainable, loader, steps_per_epoch, model)
