"""Combines the changes that the shards of a step make to a member's buffers, such as BatchNorm's running means.

Every shard starts from the same values, and a buffer takes the mean of the shards that have changed it. The members of
a group keep their own values, as torchrun's processes do, so only the members of a column exchange them.
"""

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from muster._checks.warnings import Warnings
from muster._groups.state import GroupState
from muster._internals import pytorch
from muster._reduction.counters import Counters
from muster._reduction.schedule import Holdings
from muster._results import Results
from muster._state.large_buffers import restore_buffer
from muster._tensors.dtensor import local
from muster._tensors.memory import as_bytes, as_integers, num_bytes

_ADVICE = "collect the values with step.add or step.gather, and update the buffer after the inner loop"


class BufferChanges:
    """The new values of the buffers after each shard that this member has computed."""

    def __init__(self, state: GroupState, num_shards: int, warnings: Warnings, counters: Counters) -> None:
        self._state = state
        self._counters = counters
        self._buffers = state.buffers
        self._num_shards = num_shards
        self._warnings = warnings
        self._statistics = {index for module, _, index in state.buffers.owners if isinstance(module, pytorch.NormBase)}
        # The kind of group in which no buffer may change, if this is one.
        self.unsupported_by = ""
        # The values by shard, and by the index of their buffer.
        self.by_shard: dict[int, dict[int, Tensor]] = {}

    def take(self, before: Sequence[Tensor]) -> dict[int, Tensor]:
        """Return the values that differ from a snapshot, by the index of their buffer, and restore the snapshot."""
        after = self._buffers.snapshot()
        flags = {
            index: (as_integers(local(new)) != as_integers(local(old))).any().to(self._state.device)
            for index, (new, old) in enumerate(zip(after, before, strict=True))
            if new is not old and local(new).numel()
        }
        are_changed = torch.stack([*flags.values()]).tolist() if flags else []
        changed = [index for index, is_changed in zip(flags, are_changed, strict=True) if is_changed]
        for index in changed:
            restore_buffer(self._buffers.named[index][1], before[index])
        for index in changed:
            self._require_supported(index)
        return {index: local(after[index]) for index in changed}

    def report(self, shard: int) -> int:
        """Return a mask with a bit for each buffer that a shard has changed."""
        return sum(1 << index for index in self.by_shard.get(shard, ()))

    def combine(
        self, slices: Sequence[list[Results]], holdings: Holdings, own_group: int, gather: Callable[[Tensor], Tensor]
    ) -> dict[str, Tensor]:
        """Return the new value of each changed buffer, by name. ``gather`` stacks a vector of each group."""
        width = len(slices) // self._num_shards
        position = self._state.layout.position
        changed: dict[int, list[int]] = {}
        for number, results in enumerate(slices):
            if mask := results[-1].buffer_masks.get(position):
                changed[number // width] = [index for index in range(mask.bit_length()) if mask >> index & 1]
        if not changed:
            return {}
        by_shard = self.by_shard
        if len(holdings) > 1:
            keys = [
                [(shard, index) for node in nodes for shard in range(*node) for index in changed.get(shard, ())]
                for nodes in holdings
            ]
            by_shard = self._exchange(keys, own_group, gather)
        terms: dict[int, list[Tensor]] = {}
        for shard, indices in changed.items():
            for index in indices:
                terms.setdefault(index, []).append(by_shard[shard][index].to(self._state.device))
        return {self._buffers.named[index][0]: _mean(values) for index, values in terms.items()}

    def apply(self, values: Mapping[str, Tensor]) -> None:
        """Assign a result of :meth:`combine`, and add the increases of counters."""
        for name, buffer in self._buffers.named:
            if name in self._counters.named:
                self._counters.add(name, values[name])
            elif name in values:
                with torch.no_grad():
                    local(buffer).copy_(values[name])

    def _exchange(
        self, keys: list[list[tuple[int, int]]], own_group: int, gather: Callable[[Tensor], Tensor]
    ) -> dict[int, dict[int, Tensor]]:
        """Return the values of all shards. ``keys`` has the shards and buffers of each group."""
        buffers = [local(buffer) for _, buffer in self._buffers.named]
        sizes = [[num_bytes(buffers[index]) for _, index in own] for own in keys]
        device = self._state.device
        parts = [as_bytes(self.by_shard[shard][index]).to(device) for shard, index in keys[own_group]]
        padding = torch.zeros(max(map(sum, sizes)) - sum(sizes[own_group]), dtype=torch.uint8, device=device)
        by_shard: dict[int, dict[int, Tensor]] = {}
        for row, own, lengths in zip(gather(torch.cat([*parts, padding])), keys, sizes, strict=True):
            for (shard, index), data in zip(own, row[: sum(lengths)].split(lengths), strict=True):
                # The bytes may not be aligned for their type.
                by_shard.setdefault(shard, {})[index] = (
                    data.clone().view(buffers[index].dtype).view(buffers[index].shape)
                )
        return by_shard

    def _require_supported(self, index: int) -> None:
        problem = f"the inner loop changed the buffer {self._buffers.named[index][0]}"
        if self.unsupported_by:
            raise RuntimeError(f"{problem}, which {self.unsupported_by} does not support; {_ADVICE}")
        if self._num_shards > 1 and index not in self._statistics:
            self._warnings.refuse(
                "averaged-buffer",
                f"{problem}, which would take the mean of {self._num_shards} shards. That is right for a running mean,"
                f" but corrupts a queue or a count; start the job with --shards 1, pass a count to muster.Run in"
                f" counters, or {_ADVICE}",
            )


def _mean(values: list[Tensor]) -> Tensor:
    """Return the mean of tensors. It is exact where they are equal."""
    first = values[0]
    if len(values) == 1:
        return first
    stacked = torch.stack(values)
    if first.is_floating_point() or first.is_complex():
        return stacked.mean(0, dtype=torch.promote_types(first.dtype, torch.float64)).to(first.dtype)
    return (first + (stacked.long() - first.long()).double().mean(0).round().long()).to(first.dtype)
