"""The global batch, and its division into shards."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from accelerate.data_loader import DataLoaderAdapter
from accelerate.utils import send_to_device
from transformers import Trainer, TrainingArguments

from muster._adapter.batch_line import describe_shards
from muster._adapter.splitting import SplitMode
from muster._data.loader_parts import is_loader
from muster._types import Batch
from muster._warnings import refusal_error

BATCH_VARIABLE = "MUSTER_GLOBAL_BATCH_SIZE"

# The number of shards for a step with a single batch. Each shard costs several passes over the whole gradient.
_SHARDS_OF_ONE_BATCH = 4

_IGNORED_LABEL = -100


@dataclass(frozen=True)
class Batching:
    """A step has ``num_batches`` batches of ``per_device`` samples. A stock trainer's step has ``stock_size``."""

    per_device: int
    num_batches: int
    stock_size: int
    # The number of batches that are computed together: the size of the replica group, if there is one.
    width: int = 1
    # Whether a batch is never split, whatever the number of shards.
    keeps_whole: bool = False
    # With `--adapt`, each shard takes the batches of one of this many stock processes or replica groups.
    num_replicas: int = 1

    @classmethod
    def choose(
        cls, args: TrainingArguments, global_batch_size: int | None, width: int, keeps_whole: bool
    ) -> "Batching":
        """Use ``global_batch_size``, or else the environment variable, or else the stock trainer's own size."""
        per_device = args.per_device_train_batch_size
        stock_size = width * per_device * args.gradient_accumulation_steps
        name, text = _requested_size(global_batch_size, default=stock_size)
        if not text.isdecimal() or not int(text) or int(text) % (per_device * width):
            factor = f" x --group-size ({width})" if width > 1 else ""
            raise refusal_error(
                f"{name} must be a positive multiple of per_device_train_batch_size ({per_device}){factor}, got"
                f" {text!r}"
            )
        return cls(per_device, int(text) // per_device, stock_size, width, keeps_whole)

    @classmethod
    def of_replicas(
        cls, args: TrainingArguments, global_batch_size: int | None, width: int, num_replicas: int
    ) -> "Batching":
        """Use the whole batches of ``num_replicas`` stock processes or groups. No other size may be requested."""
        per_device = args.per_device_train_batch_size
        stock_size = width * per_device * args.gradient_accumulation_steps
        size = num_replicas * stock_size
        name, text = _requested_size(global_batch_size, default=stock_size)
        if (global_batch_size or os.environ.get(BATCH_VARIABLE)) and text != str(size):
            raise refusal_error(
                f"{name}={text} conflicts with --adapt, whose global batch size is {stock_size} x --shards"
                f" ({num_replicas}); remove it"
            )
        return cls(per_device, size // per_device, stock_size, width, keeps_whole=True, num_replicas=num_replicas)

    @property
    def size(self) -> int:
        """The number of samples in a full step."""
        return self.per_device * self.num_batches

    @property
    def num_processes(self) -> int:
        """The number of stock processes that take turns in reading batches."""
        return self.width * self.num_replicas

    @property
    def default_shards(self) -> int:
        """One shard per batch. A single batch is split, so that several ranks can share it."""
        if self.num_batches > 1 or self.keeps_whole:
            return self.num_batches
        return min(_SHARDS_OF_ONE_BATCH, self.per_device)

    def is_split(self, num_shards: int, mode: SplitMode) -> bool:
        """Return whether the stock trainer's batches are split into smaller micro-batches."""
        return num_shards > self.num_batches and mode is not SplitMode.WHOLE

    def describe(self, num_shards: int, mode: SplitMode, num_processes: int | None) -> str:
        """Return the batch size message that is printed at the start of training."""
        shards = describe_shards(num_shards, self.size, unit=1 if self.is_split(num_shards, mode) else self.per_device)
        text = f"global batch size {self.size} for any number of ranks, in {shards}"
        if num_processes is None:
            match = f"N processes, set {BATCH_VARIABLE} or global_batch_size to N x {self.stock_size}"
        elif num_processes * self.stock_size == self.size:
            noun = "processes" if num_processes > 1 else "process"
            return f"{text}, as under torchrun with {num_processes} {noun}"
        else:
            size = num_processes * self.stock_size
            match = f"{num_processes} processes, set {BATCH_VARIABLE}={size} or pass global_batch_size={size}"
        return f"{text}; to match torchrun with {match}"


def _requested_size(global_batch_size: int | None, default: int) -> tuple[str, str]:
    """Return the name and the unchecked value of the setting that gives the global batch size."""
    if global_batch_size is None:
        return BATCH_VARIABLE, os.environ.get(BATCH_VARIABLE) or str(default)
    return "global_batch_size", str(global_batch_size)


def plain_loader(loader: Any) -> Any:
    """Return a trainer's loader without Accelerate's wrapper. It keeps Accelerate's sampler and sample order."""
    plain = loader.base_dataloader if issubclass(type(loader), DataLoaderAdapter) else loader
    if not is_loader(plain):
        raise refusal_error(
            f"muster.transformers needs a DataLoader, but the trainer returned {type(plain).__name__}", TypeError
        )
    return plain


def to_device(trainer: Trainer, batch: Batch) -> Batch:
    """Move a batch of the plain loader to the device, as Accelerate's wrapper would have."""
    return send_to_device(batch, trainer.args.device)


def count_labels(batch: Batch) -> int | None:
    """Return the number of labels that a cross-entropy loss averages over, or None if the batch has no class labels."""
    labels = batch.get("labels") if isinstance(batch, Mapping) else None
    if not isinstance(labels, torch.Tensor) or labels.is_floating_point():
        return None
    return int((labels != _IGNORED_LABEL).sum())
