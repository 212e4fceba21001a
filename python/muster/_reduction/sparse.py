"""Sparse gradients, which travel as rows and values with each shard's results, and are added in the shards' order."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from muster._internals import pytorch
from muster._results import Entries, Results
from muster._state.state import State
from muster._tensors.memory import as_integers, is_on_device
from muster._tensors.sparse import coalesce, create_sparse, stored_values


class SparseGradients:
    """The gradients that are not in an area: the sparse ones, and those of tables even if they are dense."""

    def __init__(self, state: State, num_shards: int) -> None:
        self._state = state
        self._named = state.parameters
        self._num_shards = num_shards
        self._parts: dict[int, list[Tensor]] = defaultdict(list)
        # Whether the rows of the next update have been announced.
        self._has_announced = False
        self.means: dict[int, Tensor] = {}
        """The float32 mean of each parameter that has such a gradient, until the end of the step."""
        self.summary: tuple[float | None, int] | None = None
        """Their norm, if it is finite, and their checksum."""

    def begin_shard(self) -> None:
        """Discard the gradients of a shard that was not completed."""
        self._parts.clear()
        self._has_announced = False

    def add(self, index: int, gradient: Tensor, factor: float) -> None:
        """Add a micro-batch's gradient to the shard's."""
        gradient = gradient.detach().float()
        self._parts[index].append(gradient if factor == 1 else gradient * factor)

    def end_shard(self, results: Results) -> None:
        """Move the shard's gradients to its last results."""
        totals = {index: _join(parts) for index, parts in sorted(self._parts.items())}
        if self._num_shards == 1:
            # The host can copy the rows in the meantime.
            self._state.tables.begin_update(totals, waits=False)
            self._has_announced = True
        for index, total in totals.items():
            coalesced = coalesce(total)
            results.sparse_gradients[index] = _to_entries(total if self._keeps_entries(index) else coalesced)
            norm = _norm(coalesced)
            results.sparse_norm = math.hypot(results.sparse_norm, norm)
            if not math.isfinite(norm):
                results.not_finite = results.not_finite or self._find_not_finite(index, coalesced)
        self._parts.clear()

    def receive(self, shards: Sequence[Results], scale: float) -> str:
        """Set :attr:`means` from each shard's last results. Returns a description of a non-finite value, if any."""
        parts: dict[int, list[Tensor]] = defaultdict(list)
        for results in shards:
            for index, entries in results.sparse_gradients.items():
                parts[index].append(_from_entries(entries, self._named[index][1].shape))
        self.means = {}
        self.summary = None
        factor = scale / len(shards)
        for index in sorted(parts):
            total = _join(parts[index]).to(self._named[index][1].device)
            self.means[index] = total if self._keeps_entries(index) else coalesce(total)
            if factor != 1:
                stored_values(self.means[index]).mul_(factor)
        if not self._has_announced:
            self._state.tables.begin_update(self.means, waits=True)
        self._has_announced = False
        if not parts:
            return ""
        norm = shards[0].sparse_norm * factor if len(shards) == 1 else math.hypot(*map(_norm, self.means.values()))
        self.summary = norm if math.isfinite(norm) else None, checksum(map(stored_values, self.means.values()))
        if math.isfinite(norm):
            return ""
        return next(filter(None, (self._find_not_finite(*pair) for pair in self.means.items())), "")

    def _keeps_entries(self, index: int) -> bool:
        """Return whether the optimizer gets the entries that autograd has produced, as in a plain loop.

        A GPU would apply the entries of one row in any order, so that the ranks would diverge.
        """
        return self._num_shards == 1 and not is_on_device(self._named[index][1].device)

    def _find_not_finite(self, index: int, gradient: Tensor) -> str:
        values = stored_values(gradient)
        for place in (~values.isfinite()).nonzero()[:1].tolist():
            row = int(pytorch.sparse_indices(gradient)[0, place[0]]) if gradient.is_sparse else place[0]
            value = str(float(values[tuple(place)])).replace("nan", "NaN")
            return f"{value} in {self._named[index][0]}, row {row}"
        return ""


def checksum(tensors: Iterable[Tensor]) -> int:
    """Return a sum of the tensors' bits, modulo 2 ** 64."""
    words = map(as_integers, tensors)
    return sum(int(each.sum(dtype=each.dtype)) for each in words) % (1 << 64)


def _join(parts: Sequence[Tensor]) -> Tensor:
    """Return a sum. If all parts are sparse, it has all of their entries, in order."""
    first, *others = parts
    if not others:
        return first
    if all(part.is_sparse and part.sparse_dim() == first.sparse_dim() for part in parts):
        indices = torch.cat([pytorch.sparse_indices(part) for part in parts], dim=1)
        return create_sparse(indices, torch.cat([stored_values(part) for part in parts]), first.shape)
    total = torch.zeros(first.shape, dtype=first.dtype, device=first.device)
    for part in parts:
        total.add_(coalesce(part))
    return total


def _norm(gradient: Tensor) -> float:
    values = stored_values(gradient).reshape(-1)
    return math.sqrt(torch.dot(values, values))


def _to_entries(gradient: Tensor) -> Entries:
    if gradient.is_sparse:
        return [stored_values(gradient).cpu(), pytorch.sparse_indices(gradient).cpu()]
    return [gradient.cpu()]


def _from_entries(entries: Entries, shape: torch.Size) -> Tensor:
    values, *indices = entries
    return create_sparse(indices[0], values, shape) if indices else values
