"""Checks for changes to the parts of a model that a run does not store: its structure and its frozen parameters.

They run after every step, so each has a fast path for the usual case that nothing has changed.
"""

import operator
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from muster._internals import pytorch
from muster._scan.digests import tensor_digests
from muster._scan.samples import last_elements
from muster._tensors.dtensor import local
from muster._tensors.memory import as_integers
from muster._tensors.sparse import stored_values
from muster._tensors.subclasses import largest_part


class ModuleMembers:
    """The parameters, submodules and buffers of every module."""

    def __init__(self, modules: Sequence[tuple[str, nn.Module]]) -> None:
        self._modules = modules
        self._expected = self._identities()
        self._checked = self._values()

    def check(self) -> None:
        """Raise an error if a member was added, replaced or removed. Dense buffers may be reassigned."""
        values = self._values()
        if len(values) == len(self._checked) and all(map(operator.is_, values, self._checked)):
            return
        if changed := self._identities() ^ self._expected:
            index, key, _ = min(changed)
            module_name, _ = self._modules[index]
            name = f"{module_name}.{key}".lstrip(".")
            raise RuntimeError(
                f"{name} was added, replaced or removed after muster.Run was created, so a crash would lose the change;"
                " build the whole model first, and change parameters in place"
            )
        self._checked = values

    def _values(self) -> list[Any]:
        values: list[Any] = []
        for _, module in self._modules:
            values += pytorch.own_parameters(module).values()
            values += pytorch.own_submodules(module).values()
            values += pytorch.own_buffers(module).values()
        return values

    def _identities(self) -> set[tuple[int, str, int]]:
        """Return each member's module index, key and ``id``. A dense buffer has 0, because it may be reassigned."""
        return {
            (index, key, 0 if members is pytorch.own_buffers(module) and _is_dense(value) else id(value))
            for index, (_, module) in enumerate(self._modules)
            for members in (pytorch.own_parameters(module), pytorch.own_submodules(module), pytorch.own_buffers(module))
            for key, value in members.items()
            if value is not None and key not in pytorch.non_persistent_buffers(module) and not _is_stateless(value)
        }


class FrozenParameters:
    """Detects a frozen parameter or a sparse buffer that is being updated, such as a moving average or a codebook."""

    def __init__(self, named: Sequence[tuple[str, Tensor]]) -> None:
        self._named = named
        parts = [local(parameter) for _, parameter in named]
        self._placements = [(part.device, part.dtype) for part in parts]
        self._digests = tensor_digests(parts)
        self._take_samples()

    def check(self, is_full: bool) -> None:
        """Raise an error if a parameter has changed. Without ``is_full``, this needs a sign of a change."""
        signatures = self._read_signatures()
        suspects: Sequence[int] = range(len(self._named))
        # A full comparison skips the samples, which would cost another wait for the device.
        if not is_full and all(map(torch.equal, self._read_samples(), self._expected_samples)):
            if signatures == self._signatures:
                return
            suspects = [index for index in suspects if signatures[index] != self._signatures[index]]
        digests = tensor_digests(self._in_initial_placement(index) for index in suspects)
        for index, digest in zip(suspects, digests, strict=True):
            if digest != self._digests[index]:
                raise _changed_error(*self._named[index])
        if not is_full or signatures != self._signatures:
            self._take_samples()

    def _in_initial_placement(self, index: int) -> Tensor:
        """Return a parameter's values. The program may offload or convert it, as long as they stay the same."""
        _, parameter = self._named[index]
        part = local(parameter)
        placement = self._placements[index]
        return part if (part.device, part.dtype) == placement else part.data.to(*placement)

    def _take_samples(self) -> None:
        """Create views of the sampled elements, grouped by device and dtype so that one operation reads each group."""
        self._signatures = self._read_signatures()
        self._sample_views: dict[tuple[torch.device, torch.dtype], list[Tensor]] = {}
        for _, parameter in self._named:
            view = last_elements(stored_values(parameter))
            self._sample_views.setdefault((view.device, view.dtype), []).append(view)
        self._expected_samples = self._read_samples()

    def _read_signatures(self) -> list[tuple[int, int]]:
        """Return the address and the version counter of each parameter. Only a change through ``.data`` keeps both."""
        parts = [stored_values(largest_part(local(parameter))) for _, parameter in self._named]
        return [(part.data_ptr(), 0 if part.is_inference() else pytorch.tensor_version(part)) for part in parts]

    def _read_samples(self) -> list[Tensor]:
        return [as_integers(torch.cat(views)) for views in self._sample_views.values()]


def _changed_error(name: str, tensor: Tensor) -> RuntimeError:
    if not _is_dense(tensor):
        return RuntimeError(
            f"{name} has changed, but a sparse tensor is not saved, so a crash would lose the change; keep its indices"
            " and values in dense buffers, and build it from those"
        )
    return RuntimeError(
        f"{name} is frozen but has changed; frozen parameters are not saved, so a crash would lose the change; leave"
        " requires_grad on, and do not pass it to an optimizer"
    )


def _is_dense(tensor: Any) -> bool:
    return bool(tensor.layout == torch.strided)


def _is_stateless(member: object) -> bool:
    """Return whether a member is a module without tensors or submodules, such as an activation function."""
    return isinstance(member, nn.Module) and not (
        pytorch.own_parameters(member) or pytorch.own_buffers(member) or pytorch.own_submodules(member)
    )
