"""The state that belongs to one member, such as its slices of the moments in a hand-written distributed optimizer.

An object is the member's own once its tensors have been found to differ between the members. They are then written
to the member's file in place, and are compared between groups instead of between members. See ADR 88.
"""

import copy
import zlib
from collections import deque
from collections.abc import Container, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from muster._groups.hashing import checksums
from muster._internals import pytorch
from muster._serialize import dumps_loadable, loads
from muster._state.optimizer_slots import parameters_of
from muster._tensors.placement import map_tensors, place_like
from muster._types import StateDict

# The key of the optimizers' slices, beside the indices of the run's other parts.
_SLICES = -1


class OwnState:
    """A member's own objects among ``others``, and the state that ``optimizers`` keep for tensors outside the models.

    Attributes:
        indices: The indices of the member's own objects.
        tensors: Their tensors at the last :meth:`save`, which are not copies.
        serialized: The rest of their state at that time.
    """

    def __init__(self, others: Sequence[Any], optimizers: Sequence[Optimizer], in_models: Container[int]) -> None:
        self._parts = {index: part for index, part in enumerate(others) if _may_be_own(part)}
        self._slices = _Slices(optimizers, in_models)
        self.indices: set[int] = set()
        self.tensors: list[Tensor] = []
        self.serialized = b""
        self._checksums: list[int] = []

    @property
    def checksum(self) -> int:
        """A number that is equal at this position of all groups, or 0 without any own state."""
        return zlib.crc32(repr(self._checksums).encode(), zlib.crc32(self.serialized)) if self.serialized else 0

    def possible_tensors(self) -> list[Tensor]:
        """Return the current tensors of all objects that are or could become the member's own."""
        _, tensors = _split([part.state_dict() for part in (*self._parts.values(), self._slices)])
        return tensors

    def measure(self) -> dict[int, list[int]]:
        """Return the checksums of the tensors of each object that could become the member's own, by its index."""
        shared = self._parts.keys() - self.indices
        return {index: checksums(_split(self._parts[index].state_dict())[1]) for index in shared}

    def save(self) -> None:
        """Record the current state."""
        state_dicts = self._state_dicts()
        outline, self.tensors = _split(state_dicts)
        self.serialized = dumps_loadable(outline) if state_dicts else b""
        self._checksums = checksums(self.tensors)

    def require_unchanged(self) -> None:
        """Raise an error if a tensor has changed since :meth:`save`, which a failure would repeat or lose."""
        if self.serialized and checksums(_split(self._state_dicts())[1]) != self._checksums:
            parts = (self._parts[index] for index in sorted(self.indices))
            names = " or ".join(dict.fromkeys(type(part).__name__ for part in parts)) or "an optimizer"
            raise RuntimeError(
                f"a tensor in the state of {names} changed before the end of the inner loop, which a failure would"
                " repeat or lose; change it after the inner loop"
            )

    def expect(self, serialized: bytes) -> None:
        """Take the objects of a saved state as the member's own."""
        self.indices = set(loads(serialized)) - {_SLICES} if serialized else set()

    def load(self, serialized: bytes, tensors: Iterable[Tensor], device: torch.device) -> None:
        """Restore the objects from the values of :attr:`serialized` and :attr:`tensors`."""
        if not serialized:
            return
        remaining = iter(tensors)
        state_dicts = map_tensors(loads(serialized), lambda tensor: next(remaining) if tensor.dim() else tensor)
        for index, state_dict in state_dicts.items():
            part = self._slices if index == _SLICES else self._parts[index]
            part.load_state_dict(place_like(state_dict, part.state_dict(), device))

    def _state_dicts(self) -> dict[int, Any]:
        state_dicts = {index: self._parts[index].state_dict() for index in sorted(self.indices)}
        if slices := self._slices.state_dict():
            state_dicts[_SLICES] = slices
        return state_dicts


class _Slices:
    """The tensors that optimizers update in place of a model's parameters, such as views of them, and their state."""

    def __init__(self, optimizers: Sequence[Optimizer], in_models: Container[int]) -> None:
        pairs = ((optimizer, tensor) for optimizer in optimizers for tensor in parameters_of(optimizer))
        self._pairs = [(optimizer, tensor) for optimizer, tensor in pairs if id(tensor) not in in_models]
        # An optimizer may also hold frozen parameters of a model that is not saved. Those keep their version.
        self._frozen_versions = {
            id(tensor): pytorch.tensor_version(tensor) for _, tensor in self._pairs if isinstance(tensor, nn.Parameter)
        }

    def state_dict(self) -> StateDict:
        return {
            str(number): {"values": tensor.detach(), "state": optimizer.state.get(tensor, {})}
            for number, (optimizer, tensor) in enumerate(self._pairs)
            if optimizer.state.get(tensor) or self._frozen_versions.get(id(tensor)) != pytorch.tensor_version(tensor)
        }

    def load_state_dict(self, state_dict: StateDict) -> None:
        for number, saved in state_dict.items():
            optimizer, tensor = self._pairs[int(number)]
            tensor.detach().copy_(saved["values"])
            if saved["state"]:
                optimizer.state[tensor] = saved["state"]


def _may_be_own(part: object) -> bool:
    """Return False for a scheduler, whose settings a resume may change, and for the parts of Muster's adapters."""
    return not (hasattr(part, "optimizer") or type(part).__module__.startswith("muster."))


def _split(value: Any) -> tuple[Any, list[Tensor]]:
    """Return a copy of a value with an empty tensor in place of each that is not a scalar, and those tensors."""
    tensors: list[Tensor] = []

    def take(tensor: Tensor) -> Tensor:
        if not tensor.dim():
            return tensor
        tensors.append(tensor.detach())
        return torch.empty(0, dtype=torch.uint8, device="cpu")

    return map_tensors(_copy_containers(value), take), tensors


def _copy_containers(value: Any) -> Any:
    """Copy the containers that ``map_tensors`` changes in place."""
    if type(value) is tuple:
        return tuple(map(_copy_containers, value))
    if not (isinstance(value, dict) or type(value) in (list, deque)):
        return value
    result = copy.copy(value)
    for key in value if isinstance(value, dict) else range(len(value)):
        result[key] = _copy_containers(value[key])
    return result
