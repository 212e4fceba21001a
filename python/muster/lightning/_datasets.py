"""Saves the dataset attributes that hooks change between epochs, such as the difficulty of a curriculum."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from lightning.pytorch import Trainer
from torch.utils.data import DataLoader

from muster._data.samples import unwrap_all
from muster._serialize import loads
from muster.lightning._attributes import Snapshot
from muster.lightning._packing import pack

# The index of a dataset, and the name of one of its attributes.
AttributeKey = tuple[int, str]


class DatasetSettings:
    """Tracks the changes that hooks make to datasets. Side effects of reading, such as caching, are not saved."""

    def __init__(self, trainer: Trainer, warn: Callable[[str, str], None]) -> None:
        validation = trainer.fit_loop.epoch_loop.val_loop._combined_loader
        loaders = [trainer.train_dataloader, *(validation.flattened if validation is not None else ())]
        datasets = (part for loader in loaders if isinstance(loader, DataLoader) for part in unwrap_all(loader.dataset))
        self._datasets = [part for part in datasets if hasattr(part, "__dict__")]
        self._warn = warn
        self._values: dict[AttributeKey, bytes] = {}

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Save the attributes that the enclosed hooks change."""
        before = {attribute: Snapshot.of(value) for attribute, value in self._attributes()}
        yield
        for attribute, value in self._attributes():
            if attribute in before and not any(before[attribute].changes(value)):
                continue
            name = f"{type(self._datasets[attribute[0]]).__name__}.{attribute[1]}"
            try:
                self._values[attribute] = pack(name, value)
            except TypeError:
                self._values.pop(attribute, None)
                self._warn(
                    name,
                    f"a hook changed {name}, which cannot be saved, so a restarted process would read other samples;"
                    " set a number or a string on the dataset, and let it choose from that",
                )

    def state_dict(self) -> list[tuple[AttributeKey, bytes]]:
        """Return the changed attributes."""
        return sorted(self._values.items())

    def load_state_dict(self, state: list[tuple[AttributeKey, bytes]]) -> None:
        """Restore the state returned by :meth:`state_dict`."""
        self._values = {attribute: data for attribute, data in state if attribute[0] < len(self._datasets)}
        for (number, key), data in self._values.items():
            vars(self._datasets[number])[key] = loads(data)

    def _attributes(self) -> Iterator[tuple[AttributeKey, Any]]:
        for number, dataset in enumerate(self._datasets):
            yield from (((number, key), value) for key, value in vars(dataset).items())
