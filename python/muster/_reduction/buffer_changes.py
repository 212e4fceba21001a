"""Combines the changes that the shards of a step make to buffers, such as BatchNorm's running means.

Every shard starts from the same values. Each element then takes the mean of the shards that changed it.

A change to all elements of a small buffer is summed with the gradients, in an area. Any other change is sent as exact
entries, which are values and their positions.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor
from torch.nn import functional

from muster._results import Entries, Results
from muster._state.buffers import NARROW_FLOATS, Buffers
from muster._state.large_buffers import copy_buffer, is_large, restore_buffer
from muster._tensors.host_reads import HostReads
from muster._tensors.memory import is_on_device

_INTEGERS_BY_SIZE = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


@torch.no_grad()
def take_changes(
    buffers: Buffers, before: Sequence[Tensor], outputs: Sequence[Tensor], results: Results, reads: HostReads
) -> None:
    """Move a shard's changes to an area's ``outputs`` and to ``results``, and restore the values from ``before``."""
    buffers.absorb_reassignments()
    output_of = dict(zip(buffers.reduced, outputs, strict=True))
    on_devices: dict[torch.device, list[tuple[int, Tensor, Tensor]]] = defaultdict(list)

    def record(changes: Sequence[tuple[int, Tensor]], counts: Sequence[float]) -> None:
        # `counts` has the two results of `_write_change` for each change.
        for (index, new), num_changed, num_summed in zip(changes, counts[::2], counts[1::2], strict=True):
            if num_changed and num_summed == new.numel():
                results.changed_buffers.append(index)
            elif num_changed:
                results.buffer_entries[index] = _entries(buffers.named[index][0], before[index], new)

    for index, ((_, buffer), old) in enumerate(zip(buffers.named, before, strict=True)):
        is_remote = is_on_device(buffer.device)
        new = copy_buffer(buffer) if is_remote or is_large(buffer) else buffer
        output = output_of.get(index)
        if new is old or (not is_remote and torch.equal(new, old)):
            if output is not None:
                output.zero_()
            if new is not buffer:
                restore_buffer(buffer, old)
            continue
        counts = _write_change(old, new, output)
        if is_remote:
            on_devices[buffer.device].append((index, new, counts))
        else:
            record([(index, new)], counts.tolist())
        restore_buffer(buffer, old)
    for changes in on_devices.values():
        all_counts = torch.stack([counts for _, _, counts in changes])
        reads.add(all_counts, partial(record, [(index, new) for index, new, _ in changes]))


@torch.no_grad()
def apply_changes(buffers: Buffers, shards: Sequence[Results], means: Sequence[Tensor]) -> list[int]:
    """Apply the changes in each shard's last results. Returns the buffers in which several shards were mixed."""
    num_summed = Counter(index for results in shards for index in results.changed_buffers)
    entries: dict[int, list[Entries]] = defaultdict(list)
    for results in shards:
        for index, part in results.buffer_entries.items():
            entries[index].append(part)
    mean_of = dict(zip(buffers.reduced, means, strict=True))
    mixed = []
    for index in sorted({*num_summed, *entries}):
        _, buffer = buffers.named[index]
        if index in num_summed:
            _apply_mean(buffer, mean_of[index], num_summed[index], entries[index], len(shards))
            is_mixed = num_summed[index] + len(entries[index]) > 1
        else:
            is_mixed = _apply_entries(buffer, entries[index])
        if is_mixed:
            mixed.append(index)
    return mixed


def _write_change(old: Tensor, new: Tensor, output: Tensor | None) -> Tensor:
    """Write a change to an area. Returns the number of changed elements, and the number that the area holds exactly."""
    is_changed = _differing(old, new)
    if output is not None and new.dtype in NARROW_FLOATS:
        output.copy_(new.masked_fill(~is_changed, 0))
        return is_changed.count_nonzero().expand(2)
    if output is not None and new.dtype in (torch.int32, torch.int64):
        # Of all integers, only those that count forward passes are worth summing in float32.
        change = new - old
        output.copy_(change)
        return torch.stack([is_changed.count_nonzero(), (change == 1).count_nonzero()])
    if output is not None:
        output.zero_()
    return functional.pad(is_changed.count_nonzero()[None], (0, 1))


def _differing(old: Tensor, new: Tensor) -> Tensor:
    """Compare the bits of each element, so that a NaN equals itself."""
    if new.is_complex():
        return new != old
    integers = _INTEGERS_BY_SIZE[new.element_size()]
    return new.view(integers) != old.view(integers)


def _entries(name: str, old: Tensor, new: Tensor) -> Entries:
    """Return the elements whose bits differ."""
    if new.is_complex():
        raise RuntimeError(f"the complex buffer {name} changed; store it as a real tensor, with torch.view_as_real")
    values = new.reshape(-1)
    is_changed = _differing(old, new).reshape(-1)
    if is_changed.all():
        return [values.to("cpu", copy=True)]
    positions = is_changed.nonzero().view(-1)
    return [values[positions].cpu(), positions.cpu()]


def _apply_mean(buffer: Tensor, mean: Tensor, num_summed: int, entries: Sequence[Entries], num_shards: int) -> None:
    """Apply an area's mean over all shards, in which a shard has zeros for the elements that it has not changed."""
    if entries:
        counts = torch.full([mean.numel()], num_summed, device="cpu")
        for part in entries:
            counts[_positions(part)] += 1
        mean = mean / (counts.view(mean.shape) / num_shards).to(mean)
    elif num_summed < num_shards:
        mean = mean / (num_summed / num_shards)
    if buffer.is_floating_point():
        buffer.copy_(mean)
    else:
        buffer.add_(mean.round().to(buffer))


def _apply_entries(buffer: Tensor, entries: Sequence[Entries]) -> bool:
    """Set elements to the mean of their entries, which is exact if those are equal. Returns whether any has several."""
    if all(len(part) > 1 for part in entries):
        by_shard = [own_positions for _, own_positions in entries]
        positions, inverse = torch.cat(by_shard).unique(return_inverse=True)
        places: Sequence[Tensor | slice] = inverse.split(list(map(len, by_shard)))
    else:
        positions = torch.arange(buffer.numel(), device="cpu")
        places = [_positions(part) for part in entries]
    all_values = [values for values, *_ in entries]
    result = all_values[0].new_empty(len(positions))
    for place, values in zip(places, all_values, strict=True):
        result[place] = values
    is_mixed = sum(map(len, all_values)) > len(positions)
    if is_mixed:
        wide = result.double() if result.is_floating_point() else result.long()
        offsets = torch.zeros_like(wide, dtype=torch.float64)
        counts = torch.zeros_like(wide, dtype=torch.int32)
        for place, values in zip(places, all_values, strict=True):
            offsets[place] += (values.to(wide) - wide[place]).masked_fill_(values == result[place], 0)
            counts[place] += 1
        offsets /= counts
        result = (wide + (offsets if wide.is_floating_point() else offsets.round_().long())).to(result)
    flat = buffer.contiguous().view(-1)
    flat[positions.to(buffer.device)] = result.to(buffer.device)
    if not buffer.is_contiguous():
        buffer.copy_(flat.view(buffer.shape))
    return is_mixed


def _positions(entries: Entries) -> Tensor | slice:
    return entries[1] if len(entries) > 1 else slice(None)
