"""The all-reduce of partial sums among the members at one position of all groups."""

import bisect
import itertools
from collections.abc import Sequence

import torch
from torch import Tensor

from muster._groups.connection import Command, Settings
from muster._groups.sums import PartialSums
from muster._reduction.group import AbortListener, Group
from muster._reduction.reducer import Reducer, Views
from muster._reduction.schedule import Holdings

_BUCKET_SIZE = (16 << 20) // 4


class Column:
    """The connection to the members at this position of all groups."""

    def __init__(self, settings: Settings, device: torch.device) -> None:
        self._host = settings.host
        self._may_overwrite_sums = not settings.has_old_rank
        self._device = device
        self._listener = AbortListener(settings.abort_pipe, settings.aborted)
        self._group: Group | None = None
        self._prefix = ""

    def reduce(self, command: Command, sums: PartialSums) -> list[Tensor]:
        """Return the mean over all shards, or raise ``GroupError``. It overwrites a partial sum, to save memory."""
        holdings = [[(start, end) for start, end in nodes] for nodes in command["holdings"]]
        own = [sums.by_node[node] for node in holdings[command["index"]]]
        # A sum may have been moved to host memory.
        on_device = (tensors for tensors in own if tensors and tensors[0].device == self._device)
        mean = next(on_device, None) or sums.zeros()
        if len(holdings) == 1 or not any(tensor.numel() for tensor in mean):
            return list(mean)
        # The root is already divided.
        divisor = torch.ones_like(sums.divisor) if [sums.root] in holdings else sums.divisor
        group = self._connect(command)
        if self._may_overwrite_sums:
            sums.is_overwritten = True
        else:
            mean = sums.zeros()
        _all_reduce(group, holdings, [_Vector(tensors or []) for tensors in own], divisor, _Vector(mean))
        group.synchronize()
        return list(mean)

    def close(self) -> None:
        """Leave the column."""
        self._listener.release()

    def _connect(self, command: Command) -> Group:
        prefix = f"{command['column']}/{command['generation']}"
        if self._group is None or prefix != self._prefix:
            self._prefix = prefix
            self._group = Group(self._device, command["generation"], command["index"], len(command["holdings"]))
            self._listener.watch(self._group)
            self._group.connect(command["store"], self._host, prefix)
        self._group.check()
        return self._group


class _Vector:
    """Separate tensors as one vector, which is accessed one bucket at a time. Without tensors, it reads as zeros."""

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._parts = [tensor.view(-1) for tensor in tensors]
        self._starts = [0, *itertools.accumulate(map(len, self._parts))]
        self.length = self._starts[-1]

    def read(self, start: int, bucket: Views) -> Views:
        if not self._parts:
            bucket.whole.zero_()
        elif self._parts[0].device == bucket.whole.device:
            torch.cat(self._pieces(start, start + len(bucket.whole)), out=bucket.whole)
        else:
            bucket.whole.copy_(torch.cat(self._pieces(start, start + len(bucket.whole))))
        return bucket

    def write(self, start: int, values: Tensor) -> None:
        pieces = self._pieces(start, start + len(values))
        for piece, source in zip(pieces, values.split_with_sizes([len(piece) for piece in pieces]), strict=True):
            piece.copy_(source)

    def _pieces(self, start: int, end: int) -> list[Tensor]:
        pieces = []
        for index in range(bisect.bisect_right(self._starts, start) - 1, bisect.bisect_left(self._starts, end)):
            offset = self._starts[index]
            pieces.append(self._parts[index][max(0, start - offset) : end - offset])
        return pieces


def _all_reduce(group: Group, holdings: Holdings, terms: list[_Vector], divisor: Tensor, mean: _Vector) -> None:
    reducer = Reducer(group, holdings)
    bucket = reducer.views_of(divisor.new_empty(min(_BUCKET_SIZE, mean.length)))
    for start in range(0, mean.length, _BUCKET_SIZE):
        if mean.length - start < len(bucket.whole):
            bucket = reducer.views_of(bucket.whole[: mean.length - start])
        reducer.reduce((term.read(start, bucket) for term in terms), divisor, bucket)
        mean.write(start, bucket.whole)
