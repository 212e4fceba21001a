"""Decides whether a trainer's batches may be split into micro-batches, from the measured effect of splitting them."""

import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from enum import Enum

import torch

from muster._adapter.split_effect import Backward, SplitEffect
from muster._checks.warnings import Warnings
from muster._plan import launch_plan

_MEASURE_VARIABLE = "MUSTER_MEASURE_SPLIT"


class SplitMode(Enum):
    """How a run with more shards than batches computes a batch. Checkpoints store the values."""

    # In micro-batches, with the weights that the adapter derives from the loss.
    WEIGHTED = "weighted"
    # In micro-batches, weighted by their numbers of samples.
    BY_SAMPLES = "by samples"
    # In one piece. The other shards are empty.
    WHOLE = "whole"


@dataclass(frozen=True)
class Splitting:
    """An adapter's description of how it would split batches."""

    batches_per_step: int
    # The number of micro-batches per batch.
    num_parts: int
    # The `shards` argument of the trainer.
    shards: int | None
    backward: Backward
    # The objects whose attributes `backward` or the collator may change.
    owners: Sequence[object]
    # Encloses the reading of the measured batches.
    reading: Callable[[], AbstractContextManager[None]]
    # How to give N ranks a whole batch each.
    scaling_advice: str
    # Another way to correct a split loss, as a sentence.
    loss_advice: str = ""
    # Whether batches stay whole for any number of shards, without a measurement.
    keeps_whole: bool = False

    @property
    def has_default_shards(self) -> bool:
        """Whether neither the program, the command line nor a job file has set the number of shards."""
        return self.shards is None and (not launch_plan().is_on_rank or launch_plan().has_default_shards)

    @property
    def whole_batch_advice(self) -> str:
        """The end of a warning about batches that are split."""
        count = self.batches_per_step
        return f"to keep batches whole, start over with shards={count} or --shards {count}.{self.loss_advice}"


def choose_mode(
    splitting: Splitting, measure: Callable[[], SplitEffect], warnings: Warnings, is_new: bool
) -> SplitMode:
    """Return the mode, and warn about it. A run that is not new has already split its batches, and continues to."""
    if os.environ.get(_MEASURE_VARIABLE) == "0":
        return SplitMode.WEIGHTED
    action = f"splitting a batch into {splitting.num_parts} micro-batches"
    try:
        effect = measure()
    except (MemoryError, torch.cuda.OutOfMemoryError):
        warnings.warn(
            "split",
            f"the effect of {action} is unknown, because a whole batch does not fit in memory; check with a smaller"
            f" batch that the loss is a mean over samples, and set {_MEASURE_VARIABLE}=0",
            kind="unknowable",
        )
        return SplitMode.WEIGHTED
    except Exception as error:
        # If the whole batch fails too, the first step reports that with its traceback.
        first_line = str(error).partition("\n")[0]
        finding = f"{action} could not be verified ({type(error).__name__}: {first_line})"
    else:
        if effect.weighted.severity <= 1:
            return SplitMode.WEIGHTED
        if is_new and effect.by_samples.severity <= 1:
            return SplitMode.BY_SAMPLES
        causes = "as with in-batch negatives, batch normalization, uneven weights or a dependence on padding"
        if effect.is_random:
            causes = "perhaps only through random numbers, such as those of NumPy or torch.multinomial"
        finding = f"{action} {effect.weighted}, {causes}"
    if is_new and splitting.has_default_shards:
        warnings.warn(
            "split",
            f"{finding}. Batches therefore stay whole: one rank computes each, and any others stand by."
            f" {splitting.scaling_advice}; to split batches anyway, set shards.{splitting.loss_advice}",
            kind="speed",
        )
        return SplitMode.WHOLE
    warnings.warn(
        "split",
        f"{finding}. Results may differ from the original trainer's; {splitting.whole_batch_advice}",
        kind="accepted",
    )
    return SplitMode.WEIGHTED
