"""Finds a trainer's datasets and collators, whose attributes hooks may change, as in a curriculum."""

from typing import Any

from lightning.pytorch import Trainer
from torch.utils.data import DataLoader

from muster._data.loader_parts import first_base, is_loader
from muster._data.samples import unwrap_all
from muster.lightning import _internals as internals


def datasets_of(trainer: Trainer) -> list[Any]:
    """Return the training and validation sets that have attributes, including those that others wrap."""
    return [part for loader in _loaders(trainer) for part in unwrap_all(loader.dataset) if hasattr(part, "__dict__")]


def validation_sets_of(trainer: Trainer) -> list[Any]:
    """Return the dataset of each validation loader."""
    return [loader.dataset for loader in _loaders(trainer)[1:]]


def collators_of(trainer: Trainer) -> list[Any]:
    """Return the ``collate_fn`` of each loader."""
    return [loader.collate_fn for loader in _loaders(trainer)]


def _loaders(trainer: Trainer) -> list[DataLoader[Any]]:
    validation = internals.combined_loader(trainer.fit_loop.epoch_loop.val_loop)
    loaders = [trainer.train_dataloader, *(validation.flattened if validation is not None else ())]
    return [first_base(loader) for loader in loaders if is_loader(loader)]
