"""Saves what modules add to their ``state_dict`` with ``get_extra_state``. A trainer saves their attributes instead."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from muster._serialize import dumps_loadable
from muster._state.appendix import RECORD_OVERHEAD_BYTES
from muster._tensors.placement import place_like


class ExtraStates:
    """The modules that have an extra state.

    The states are stored in an appendix, whose size does not affect the layout. A module is dropped if its state turns
    out to depend on a rank's own batches, or cannot be stored.
    """

    def __init__(self, submodules: Sequence[tuple[str, nn.Module]]) -> None:
        self._modules = {name: module for name, module in submodules if _has_extra_state(module)}
        self.is_used = bool(self._modules)
        self._has_saved = False
        # The classes of the modules that were dropped after the first save. The attribute scan finds the others.
        self.lost: list[str] = []

    def values(self) -> list[Any]:
        """Return the states that are saved."""
        return [module.get_extra_state() for module in self._modules.values()]

    def collect(self, free_bytes: int) -> list[bytes]:
        """Return the records of the appendix."""
        if not self._modules:
            return []
        records = self._records()
        while records and sum(RECORD_OVERHEAD_BYTES + len(record) for record in records.values()) > free_bytes:
            largest = max(records, key=lambda name: len(records[name]))
            del records[largest]
            self._drop(largest)
        self._has_saved = True
        return list(records.values())

    def load(self, records: Mapping[Any, Any], device: torch.device) -> None:
        """Set the states from the decoded records of the appendix. A checkpoint of an earlier release has none."""
        for name, value in records.items():
            if (module := self._modules.get(name)) is not None:
                module.set_extra_state(place_like(value, module.get_extra_state(), device))

    @contextmanager
    def watching_batches(self) -> Iterator[None]:
        """Enclose a micro-batch, and drop the modules whose state it changes."""
        before = self._records()
        yield
        for name, record in self._records().items():
            if record != before[name]:
                self._drop(name)

    def _records(self) -> dict[str, bytes]:
        records = {}
        for name, module in list(self._modules.items()):
            try:
                records[name] = dumps_loadable((name, module.get_extra_state()))
            except Exception:
                # Pickling runs the methods of arbitrary classes.
                self._drop(name)
        return records

    def _drop(self, name: str) -> None:
        module = self._modules.pop(name)
        if self._has_saved:
            self.lost.append(type(module).__name__)


def _has_extra_state(module: nn.Module) -> bool:
    names = ("get_extra_state", "set_extra_state")
    return all(getattr(type(module), name) is not getattr(nn.Module, name) for name in names)
