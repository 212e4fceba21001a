"""Reference models that change during training, and precomputed reference log-probabilities."""

import copy
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import datasets
import torch
import trl
from accelerate import Accelerator
from datasets.fingerprint import Hasher
from safetensors.torch import load_file

from muster._host.numerics import numerics
from muster._state import export
from muster.transformers._checkpoints import Checkpoints
from muster.transformers._process import warn
from muster.trl import _internals as internals

_REFERENCE_FILE = "ref_model.safetensors"

# The arguments that affect the log-probabilities, but are not part of TRL's cache key.
_CACHE_ARGUMENTS = (
    "bf16",
    "disable_dropout",
    "fp16",
    "ld_alpha",
    "max_length",
    "pad_to_multiple_of",
    "truncation_mode",
)


def has_changing_reference(trainer: Any) -> bool:
    """Return whether a callback updates the reference model, which is then part of the training state."""
    reference = getattr(trainer, "ref_model", None)
    is_synced = any(isinstance(each, trl.SyncRefModelCallback) for each in trainer.callback_handler.callbacks)
    return reference is not None and (is_synced or any(part is reference for part in trainer._unfreeze))


class ReferenceCheckpoints(Checkpoints):
    """Checkpoints that include a changing reference model, which those of the stock trainers lack."""

    def load(self, path: str, steps_per_epoch: int | None) -> bool:
        if has_changing_reference(self._trainer):
            if (file := Path(path, _REFERENCE_FILE)).is_file():
                self._trainer.ref_model.load_state_dict(load_file(file))
            else:
                warn(
                    f"{path} has no {_REFERENCE_FILE}, so the reference model starts over, as in TRL's own trainer",
                    kind="unknowable",
                )
        return super().load(path, steps_per_epoch)

    def _save_stock_files(self) -> None:
        super()._save_stock_files()
        if self.staging and has_changing_reference(self._trainer):
            file = Path(self.staging, f"checkpoint-{self._trainer.state.global_step}", _REFERENCE_FILE)
            export.write(file, self._trainer.ref_model.state_dict())


class _LoneAccelerator:
    """An ``Accelerator`` that acts as the main process on any rank, and waits for no other."""

    is_main_process = True

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator

    def __getattr__(self, name: str) -> Any:
        return getattr(self._accelerator, name)

    def wait_for_everyone(self) -> None:
        """Return at once."""


@contextmanager
def precomputing(trainer: Any, dataset: Any, batch_size: int) -> Iterator[Any]:
    """Enclose TRL's computation of reference log-probabilities, and yield the dataset to pass to it.

    TRL has rank 0 write a cache file that the others read. A rank may start at any time and on any machine, so here
    each one writes the file unless it exists. Whether it existed must not affect the results.
    """
    accelerator = trainer.accelerator
    args = trainer.args
    is_cached = False
    if isinstance(dataset, datasets.Dataset):
        is_cached = bool(dataset.cache_files) and datasets.is_caching_enabled()
        settings = [batch_size, numerics(args.device), *(getattr(args, name, None) for name in _CACHE_ARGUMENTS)]
        dataset = copy.copy(dataset)
        internals.dataset_fingerprint.set(dataset, Hasher.hash(f"{internals.dataset_fingerprint(dataset)} {settings}"))
    lock = accelerator.main_process_first() if is_cached else nullcontext()
    with lock, torch.random.fork_rng([args.device] if args.device.type == "cuda" else []):
        trainer.accelerator = _LoneAccelerator(accelerator)
        try:
            yield dataset
        finally:
            trainer.accelerator = accelerator
