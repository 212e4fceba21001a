"""Checks for changes to the parts of a model that a run does not store: its structure and its frozen parameters.

They run after every step, so each has a fast path for the usual case that nothing has changed.
"""

import operator
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from muster._tensors.dtensor import local
from muster._tensors.memory import as_integers
from muster._tensors.subclasses import largest_part


class ModuleMembers:
    """The parameters, submodules and buffers of every module."""

    def __init__(self, modules: Sequence[tuple[str, nn.Module]]) -> None:
        self._modules = modules
        self._expected = self._identities()
        self._checked = self._values()

    def check(self) -> None:
        """Raise an error if a member was added, replaced or removed. Buffers may be reassigned."""
        values = self._values()
        if len(values) == len(self._checked) and all(map(operator.is_, values, self._checked)):
            return
        if changed := self._identities() ^ self._expected:
            index, key, _ = min(changed)
            name = f"{self._modules[index][0]}.{key}".lstrip(".")
            raise RuntimeError(
                f"{name} was added, replaced or removed after muster.Run was created, so a crash would lose the change;"
                " build the whole model first, and change parameters in place"
            )
        self._checked = values

    def _values(self) -> list[Any]:
        values: list[Any] = []
        for _, module in self._modules:
            values += module._parameters.values()
            values += module._modules.values()
            values += module._buffers.values()
        return values

    def _identities(self) -> set[tuple[int, str, int]]:
        return {
            (index, key, 0 if members is module._buffers else id(value))
            for index, (_, module) in enumerate(self._modules)
            for members in (module._parameters, module._modules, module._buffers)
            for key, value in members.items()
            if value is not None and key not in module._non_persistent_buffers_set and not _is_stateless(value)
        }


class FrozenParameters:
    """A few elements of each frozen parameter, enough to detect one that is being updated, such as a moving average."""

    def __init__(self, named: Sequence[tuple[str, Tensor]]) -> None:
        self._named = named
        self._create_views()
        self._expected = [probe(parameter).clone() for _, parameter in named]
        self._expected_batches = self._read_batches()

    def check(self) -> None:
        """Raise an error if a parameter has changed."""
        has_moved = self._addresses != self._read_addresses()
        if not has_moved and all(map(torch.equal, self._read_batches(), self._expected_batches)):
            return
        for (name, parameter), expected in zip(self._named, self._expected, strict=True):
            if not torch.equal(as_integers(probe(parameter).to(expected)), as_integers(expected)):
                raise RuntimeError(
                    f"{name} is frozen but has changed; frozen parameters are not saved, so a crash would lose the"
                    " change; leave requires_grad on, and do not pass it to an optimizer"
                )
        self._create_views()
        self._expected_batches = self._read_batches()

    def _create_views(self) -> None:
        """Create views of the sampled elements, grouped by device and dtype so that one operation reads each group."""
        self._addresses = self._read_addresses()
        self._batches: dict[tuple[torch.device, torch.dtype], list[Tensor]] = {}
        for _, parameter in self._named:
            view = probe(parameter)
            self._batches.setdefault((view.device, view.dtype), []).append(view)

    def _read_addresses(self) -> list[int]:
        return [largest_part(local(parameter)).data_ptr() for _, parameter in self._named]

    def _read_batches(self) -> list[Tensor]:
        return [as_integers(torch.cat(views)) for views in self._batches.values()]


def probe(tensor: Tensor) -> Tensor:
    """Return a one-dimensional view of a tensor's last few elements, as a cheap way to detect changes."""
    values = largest_part(local(tensor)).detach()
    if not values.dim() or not values.numel():
        return values.reshape(-1)
    last_row = values[(-1,) * (values.dim() - 1)]
    return last_row[-4:]


def _is_stateless(member: Any) -> bool:
    """Return whether a member is a module without tensors or submodules, such as an activation function."""
    return isinstance(member, nn.Module) and not (member._parameters or member._buffers or member._modules)
