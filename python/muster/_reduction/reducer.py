"""Carries out a ``schedule`` on buckets. Buffers and views are created once, and reused in later steps."""

from collections.abc import Iterable, Sequence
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

    def __init__(self, group: Group, holdings: Holdings) -> None:
        self.group = group
        self.holdings = holdings
        self._stages = plan_stages(holdings, group.machines, group.rank)
        # The buffer of each stage, by the length of the bucket.
        self._buffers: dict[int, list[_StageBuffer]] = {}
        self._scratch: dict[int, Views] = {}
        self._views: WeakKeyDictionary[GradientArea, dict[tuple[int, int], Views]] = WeakKeyDictionary()

    def views(self, area: GradientArea, start: int, end: int) -> Views:
        """Return the views of a bucket."""
        known = self._views.setdefault(area, {})
        if (start, end) not in known:
            known[start, end] = self.views_of(area.flat[start:end])
        return known[start, end]

    def scratch(self, length: int, like: Tensor) -> Views:
        """Return the views of a bucket that belongs to no area. Each length has its own."""
        if length not in self._scratch:
            self._scratch[length] = self.views_of(like.new_empty(length))
        return self._scratch[length]

    def views_of(self, bucket: Tensor) -> Views:
        """Return new views of a vector."""
        slicing = _Slicing(len(bucket), self.group.size)
        targets = [slicing.split(bucket, stage.targets) for stage in self._stages]
        return Views(bucket, targets, [slicing.select(bucket, stage.own) for stage in self._stages])

    def reduce(self, sums: Iterable[Views], divisor: Tensor, mean: Views) -> None:
        """Write the total of all ranks' ``sums``, divided by ``divisor``, to ``mean``.

        Each sum is sent before the next is requested, and all before the mean is written, so they may be in ``mean``.
        """
        buffers = self._buffers_for(mean.whole)
        inputs: Iterable[_ByRank] = (views.targets[0] for views in sums)
        for buffer in buffers:
            buffer.reduce_scatter(inputs)
            inputs = buffer.next_inputs
        torch.div(buffers[-1].results[0], divisor, out=mean.own[-1])
        # The mean travels back along the same links.
        for stage, targets, own in zip(self._stages[::-1], mean.targets[::-1], mean.own[::-1], strict=True):
            self.group.exchange(targets, _by_rank(dict.fromkeys(stage.sources, own), self.group.size))

    def _buffers_for(self, bucket: Tensor) -> list["_StageBuffer"]:
        if len(bucket) not in self._buffers:
            next_targets = [*(stage.targets for stage in self._stages[1:]), {}]
            self._buffers[len(bucket)] = [
                _StageBuffer(self.group, stage, targets, bucket)
                for stage, targets in zip(self._stages, next_targets, strict=True)
            ]
        return self._buffers[len(bucket)]


class _StageBuffer:
    """A matrix with one row for each node that this rank receives in a stage."""

    def __init__(self, group: Group, stage: Stage, next_targets: dict[int, range], bucket: Tensor) -> None:
        self._group = group
        slicing = _Slicing(len(bucket), group.size)
        nodes = sorted(node for held in stage.sources.values() for node in held)
        matrix = bucket.new_empty((len(nodes), len(slicing.select(bucket, stage.own))))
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


class _Slicing(NamedTuple):
    """The division of a bucket into one slice per rank."""

    length: int
    num_ranks: int

    def select(self, values: Tensor, slices: range, first: int = 0) -> Tensor:
        """Return a range of slices from ``values``, which begins with slice ``first``."""
        offset, start, end = (self.length * index // self.num_ranks for index in (first, slices.start, slices.stop))
        return values[start - offset : end - offset]

    def split(self, values: Tensor, targets: dict[int, range], first: int = 0) -> _ByRank:
        """Return the range of each target."""
        return _by_rank({peer: self.select(values, slices, first) for peer, slices in targets.items()}, self.num_ranks)


def _by_rank(tensors: dict[int, Tensor], num_ranks: int) -> _ByRank:
    return list(map(tensors.get, range(num_ranks)))
