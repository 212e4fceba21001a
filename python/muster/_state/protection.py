"""Protects the parameters from code that must not change them, such as an evaluation."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.optim import Optimizer

from muster._internals import pytorch
from muster._state.weights import Weight
from muster._tensors.memory import as_integers
from muster._tensors.subclasses import largest_part


class _FrozenCheck:
    """Detects changes to frozen parameters. Their values are read only after the first and the last batch."""

    def __init__(self, named: Sequence[tuple[str, Tensor]]) -> None:
        self._named = named
        self._parameters = [parameter for _, parameter in named]
        self._fingerprints = tensor_fingerprints(self._parameters)
        self._num_batches = 0

    def after_batch(self) -> None:
        self._num_batches += 1
        versions = list(map(pytorch.tensor_version, self._parameters))
        if self._num_batches == 1 or versions != [version for version, _ in self._fingerprints]:
            self._compare()

    def finish(self) -> None:
        if self._num_batches > 1:
            self._compare()

    def _compare(self) -> None:
        current = tensor_fingerprints(self._parameters)
        for (name, _), old, new in zip(self._named, self._fingerprints, current, strict=True):
            if old != new:
                raise RuntimeError(
                    f"an evaluation changed the frozen parameter {name}, which would make the ranks diverge; evaluate"
                    " without changing it, for example without merging adapters into it"
                )


@dataclass
class Baseline:
    """The backups and checksums that consecutive uses of :func:`discarding_changes` share.

    No parameter may change between those uses.
    """

    # Unused memory on the device, for a backup of each weight. Without it, the shared memory must have the weights.
    backups: Sequence[Tensor] | None = None
    is_backed_up: bool = False
    # Those of the parameters outside the shared memory, unless the last use has changed one.
    fingerprints: list[tuple[int, int]] | None = None
    frozen_check: _FrozenCheck | None = None

    def finish(self) -> None:
        """Raise an error if a frozen parameter has changed. Call this after the last of several uses."""
        if self.frozen_check:
            self.frozen_check.finish()


@contextmanager
def discarding_changes(
    weights: Sequence[Weight],
    private: Sequence[Tensor],
    frozen: Sequence[tuple[str, Tensor]],
    optimizers: Sequence[Optimizer],
    baseline: Baseline,
) -> Iterator[None]:
    """Undo any change to the saved ``weights``, and raise an error if a ``frozen`` parameter is changed.

    ``private`` is a copy-on-write mapping of the weights, so the shared memory is unchanged even after a crash. The
    settings of ``optimizers`` are restored too, because they may record which form the weights have.
    """
    backups = dict(zip(weights, baseline.backups or (), strict=False))
    if not baseline.is_backed_up:
        for weight, backup in backups.items():
            weight.back_up(backup)
        baseline.is_backed_up = True
    groups = [(group, dict(group)) for optimizer in optimizers for group in optimizer.param_groups]
    provisional = {}
    for weight in weights:
        if weight.is_provisional:
            with weight.changing_provisionally() as values:
                provisional[weight] = values.clone()
    external = [weight.parameter for weight in weights if not weight.is_in_shared_memory()]
    parameters = [*external, *(parameter for _, parameter in frozen)]
    originals = [parameter.data for parameter in parameters]
    before = baseline.fingerprints or tensor_fingerprints(external)
    frozen_check = baseline.frozen_check = baseline.frozen_check or _FrozenCheck(frozen)
    for weight, copy in zip(weights, private, strict=True):
        if weight.is_in_shared_memory():
            weight.detach(copy)
    try:
        yield
    finally:
        for parameter, original in zip(parameters, originals, strict=True):
            parameter.data = original
        after = tensor_fingerprints(external)
        changed = {id(tensor) for tensor, old, new in zip(external, before, after, strict=True) if old != new}
        baseline.fingerprints = None if changed else before
        for weight in weights:
            if weight.is_in_shared_memory() or weight.is_provisional or id(weight.parameter) in changed:
                weight.load(backups.get(weight))
        for weight, original in provisional.items():
            with weight.changing_provisionally() as values:
                values.copy_(original)
        for group, settings in groups:
            group.clear()
            group.update(settings)
    frozen_check.after_batch()


def tensor_fingerprints(tensors: Sequence[Tensor]) -> list[tuple[int, int]]:
    """Return each tensor's version counter, and a checksum of its bytes, which detects changes through ``.data``."""
    sums: dict[torch.device, dict[int, Tensor]] = {}
    for index, data in enumerate(largest_part(tensor).data for tensor in tensors):
        if type(data) is type(torch.empty(0, device=data.device)) and data.layout == torch.strided:
            integers = as_integers(data.int_repr() if data.is_quantized else data)
            sums.setdefault(data.device, {})[index] = integers.sum(dtype=integers.dtype).long()
    checksums: dict[int, int] = {}
    for by_index in sums.values():
        checksums.update(zip(by_index, torch.stack([*by_index.values()]).tolist(), strict=True))
    return [(pytorch.tensor_version(tensor), checksums.get(index, 0)) for index, tensor in enumerate(tensors)]
