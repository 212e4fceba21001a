"""Carries out a ``schedule`` on buckets. Buffers and views are created once, and reused in later steps."""

from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import pairwise
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from muster._reduction.gradient_area import GradientArea
from muster._reduction.group import Group
from muster._reduction.schedule import Holdings, Stage, plan_additions, plan_stages

# The tensor, if any, that is exchanged with each rank.
_ByRank = list[Tensor | None]


class Views(NamedTuple):
    """A bucket of an area, and for each stage the ranges of its targets and of this rank."""

    whole: Tensor
    targets: list[_ByRank]
    own: list[Tensor]


class Reducer:
    """Computes means in the order of the fixed tree, for one group and one assignment of tree nodes."""

    def __init__(self, group: Group, holdings: Holdings, alignment: int = 1) -> None:
        """Each rank's slice of a bucket starts at a multiple of ``alignment``."""
        self.group = group
        self._alignment = alignment
        self.holdings = holdings
        self._stages = plan_stages(holdings, group.machines, group.rank)
        # The buffer of each stage, by the length of the bucket.
        self._buffers: dict[int, list[_StageBuffer]] = {}
        self._scratch: dict[tuple[int, torch.dtype], Views] = {}
        self._views: WeakKeyDictionary[GradientArea, dict[tuple[int, int], Views]] = WeakKeyDictionary()

    def views(self, area: GradientArea, start: int, end: int) -> Views:
        """Return the views of a bucket."""
        known = self._views.setdefault(area, {})
        if (start, end) not in known:
            known[start, end] = self.views_of(area.flat[start:end])
        return known[start, end]

    def scratch(self, length: int, dtype: torch.dtype, device: torch.device) -> Views:
        """Return the views of a bucket that belongs to no area. Each length and dtype has its own."""
        if (length, dtype) not in self._scratch:
            self._scratch[length, dtype] = self.views_of(torch.empty(length, dtype=dtype, device=device))
        return self._scratch[length, dtype]

    def views_of(self, bucket: Tensor) -> Views:
        """Return new views of a vector."""
        slicing = self._slicing(bucket)
        targets = [slicing.split(bucket, stage.targets) for stage in self._stages]
        return Views(bucket, targets, [slicing.select(bucket, stage.own) for stage in self._stages])

    def reduce(self, sums: Iterable[Views], divisor: Tensor, mean: Views) -> None:
        """Write the total of all ranks' ``sums``, divided by ``divisor``, to ``mean``.

        Each sum is sent before the next is requested, and all before the mean is written, so they may be in ``mean``.
        """
        self.reduce_scatter(sums, divisor, mean)
        self.all_gather(mean)

    def reduce_scatter(self, sums: Iterable[Views], divisor: Tensor, mean: Views) -> None:
        """Like :meth:`reduce`, but write only this rank's slice of the mean."""
        first, *_ = self._buffers_for(mean.whole)
        first.reduce_scatter(views.targets[0] for views in sums)
        self._finish_reduce_scatter(divisor, mean)

    def reduce_scatter_unscaled(self, gradient: Views, factors: Tensor, divisor: Tensor, mean: Views) -> None:
        """The same if every rank holds one 16-bit ``gradient``, which has yet to be multiplied by the rank's factor."""
        first, *_ = self._buffers_for(mean.whole)
        first.reduce_scatter_unscaled(gradient.targets[0], factors)
        self._finish_reduce_scatter(divisor, mean)

    def all_gather(self, mean: Views) -> None:
        """Exchange the slices of the mean, which travel back along the same links."""
        for stage, targets, own in zip(self._stages[::-1], mean.targets[::-1], mean.own[::-1], strict=True):
            self.group.exchange(targets, _by_rank(dict.fromkeys(stage.sources, own), self.group.size))

    def zero_other_slices(self, bucket: Tensor) -> None:
        """Keep only the values that this rank has added."""
        slicing = self._slicing(bucket)
        own = self._stages[-1].own
        bucket[: slicing.start_of(own.start)].zero_()
        bucket[slicing.start_of(own.stop) :].zero_()

    def _finish_reduce_scatter(self, divisor: Tensor, mean: Views) -> None:
        buffers = self._buffers_for(mean.whole)
        for previous, buffer in pairwise(buffers):
            buffer.reduce_scatter(previous.next_inputs)
        torch.div(buffers[-1].results[0], divisor, out=mean.own[-1])

    def _buffers_for(self, bucket: Tensor) -> list["_StageBuffer"]:
        if len(bucket) not in self._buffers:
            next_targets = [*(stage.targets for stage in self._stages[1:]), {}]
            self._buffers[len(bucket)] = [
                _StageBuffer(self.group, stage, targets, bucket, self._slicing(bucket))
                for stage, targets in zip(self._stages, next_targets, strict=True)
            ]
        return self._buffers[len(bucket)]

    def _slicing(self, bucket: Tensor) -> "_Slicing":
        return _Slicing(len(bucket), self.group.size, self._alignment)


class _StageBuffer:
    """A matrix with one row for each node that this rank receives in a stage."""

    def __init__(
        self, group: Group, stage: Stage, next_targets: dict[int, range], bucket: Tensor, slicing: "_Slicing"
    ) -> None:
        self._group = group
        nodes = sorted(node for held in stage.sources.values() for node in held)
        matrix = bucket.new_empty((len(nodes), len(slicing.select(bucket, stage.own))))
        self._matrix = matrix
        self._senders = [
            peer for _, peer in sorted((node, peer) for peer, held in stage.sources.items() for node in held)
        ]
        # A 16-bit matrix that precedes this one, and its row for each rank.
        self._unscaled: dict[torch.dtype, tuple[Tensor, _ByRank]] = {}
        rows = {start: matrix[row] for row, (start, _) in enumerate(nodes)}
        self._rounds: list[_ByRank] = [[None] * group.size for _ in range(stage.num_rounds)]
        for peer, held in stage.sources.items():
            for outputs, (start, _) in zip(self._rounds, held, strict=False):
                outputs[peer] = rows[start]
        self._additions = [(matrix[left], matrix[right]) for left, right in plan_additions(nodes, stage.results)]
        self.results = [rows[start] for start, _ in stage.results]
        self._pair: list[Tensor] | None = None
        own_row = self._rounds[0][group.rank]
        if len(nodes) == 2 and len(stage.results) == 1 and stage.num_rounds == 1 and own_row is not None:
            # This rank's operand is added straight to the other row, which saves copying up to half of the bucket.
            self._pair = list(rows.values())
            self.results = [row for row in self._pair if row is not own_row]
        self.next_inputs = [slicing.split(row, next_targets, first=stage.own.start) for row in self.results]

    def reduce_scatter(self, sums: Iterable[_ByRank]) -> None:
        """Send this rank's ``sums``, and add those that it receives into ``results``."""
        remaining = iter(sums)
        rank = self._group.rank
        for outputs in self._rounds:
            inputs: Sequence[Tensor | None] = next(remaining, ())
            self._group.exchange(outputs, inputs)
            if (own_row := outputs[rank]) is None:
                continue
            own = inputs[rank]
            assert own is not None
            if self._pair is not None:
                left, right = (own if row is own_row else row for row in self._pair)
                torch.add(left, right, out=self.results[0])
                return
            own_row.copy_(own)
        for left, right in self._additions:
            left.add_(right)

    def reduce_scatter_unscaled(self, inputs: _ByRank, factors: Tensor) -> None:
        """Send this rank's only gradient. Those that it receives are multiplied by their rank's factor, and added."""
        rank = self._group.rank
        own = inputs[rank]
        assert own is not None
        if own.dtype not in self._unscaled:
            matrix = torch.empty_like(self._matrix, dtype=own.dtype)
            rows = dict(zip(self._senders, matrix.unbind(), strict=True))
            self._unscaled[own.dtype] = matrix, _by_rank(rows, self._group.size)
        matrix, outputs = self._unscaled[own.dtype]
        self._group.exchange(outputs, inputs)
        own_row = outputs[rank]
        assert own_row is not None
        own_row.copy_(own)
        torch.mul(matrix, factors[self._sender_column], out=self._matrix)
        if self._pair is not None:
            torch.add(self._pair[0], self._pair[1], out=self.results[0])
            return
        for left, right in self._additions:
            left.add_(right)

    @cached_property
    def _sender_column(self) -> Tensor:
        return torch.tensor(self._senders, device=self._matrix.device).unsqueeze(1)


class _Slicing(NamedTuple):
    """The division of a bucket into one slice per rank."""

    length: int
    num_ranks: int
    alignment: int

    def start_of(self, index: int) -> int:
        """Return the first element of a slice. The last slice also gets the values that fill no aligned block."""
        if index == self.num_ranks:
            return self.length
        return self.length // self.alignment * index // self.num_ranks * self.alignment

    def select(self, values: Tensor, slices: range, first: int = 0) -> Tensor:
        """Return a range of slices from ``values``, which begins with slice ``first``."""
        offset, start, end = map(self.start_of, (first, slices.start, slices.stop))
        return values[start - offset : end - offset]

    def split(self, values: Tensor, targets: dict[int, range], first: int = 0) -> _ByRank:
        """Return the range of each target."""
        return _by_rank({peer: self.select(values, slices, first) for peer, slices in targets.items()}, self.num_ranks)


def _by_rank(tensors: dict[int, Tensor], num_ranks: int) -> _ByRank:
    return list(map(tensors.get, range(num_ranks)))
