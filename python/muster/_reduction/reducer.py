"""Carries out a ``schedule`` on buckets. Buffers and views are created once, and reused in later steps."""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial
from itertools import pairwise
from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from muster._reduction.gradient_area import GradientArea
from muster._reduction.group import Group, by_rank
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

    def __init__(self, group: Group, holdings: Holdings, device: torch.device, alignment: int = 1) -> None:
        """Each rank's slice of a bucket starts at a multiple of ``alignment``."""
        self.group = group
        self.holdings = holdings
        self.device = device
        # The result of the ranks' last vote on using `send_ahead`.
        self.sends_ahead = False
        self.num_chances_to_send_ahead = 0
        self._alignment = alignment
        self._stages = plan_stages(holdings, group.machines, group.rank)
        # Buckets of all lengths share one tensor for each purpose and dtype.
        self._memory: dict[tuple[str, torch.dtype], Tensor] = {}
        # The views of that memory, by the length of the bucket and the dtype in which it is sent.
        self._buffers: dict[tuple[int, torch.dtype], list[_StageBuffer]] = {}
        self._scratch: dict[tuple[int, torch.dtype], Views] = {}
        self._views: WeakKeyDictionary[GradientArea, dict[tuple[int, int], Views]] = WeakKeyDictionary()

    def views(self, area: GradientArea, start: int, end: int) -> Views:
        """Return the views of a bucket."""
        known = self._views.setdefault(area, {})
        if (start, end) not in known:
            known[start, end] = self._views_of(area.flat[start:end])
        return known[start, end]

    def scratch(self, length: int, dtype: torch.dtype) -> Views:
        """Return the views of a bucket that belongs to no area. It overlaps with the others of its dtype."""
        if (length, dtype) not in self._scratch:
            self._scratch[length, dtype] = self._views_of(self._take("scratch", length, dtype))
        return self._scratch[length, dtype]

    def can_send_ahead(self, length: int) -> bool:
        """Return whether some ranks hold several sums, and a bucket has room for each rank's slices of the first ones.

        All ranks get the same answer. With two stages, a machine's sums are complete only at the end.
        """
        size = self.group.size
        has_room = self._alignment == 1 and (size - 1) * math.ceil(length / size) <= length
        return size > 1 and len(self._stages) == 1 and self._stages[0].num_rounds > 1 and has_room

    def send_ahead(self, first_sum: Views | None, storage: Tensor) -> None:
        """Send the first of this rank's sums if it holds several, and receive those of the others into a bucket."""
        (buffer,) = self._buffers_for(len(storage), torch.float32)
        buffer.send_ahead(first_sum.targets[0] if first_sum else (), storage)

    def reduce_scatter(self, sums: Iterable[Views], length: int, storage: Tensor | None = None) -> Tensor:
        """Return this rank's slice of the total of all ranks' ``sums``. Each is sent before the next is requested.

        ``storage`` is that of :meth:`send_ahead`. It is read before any sum is requested.
        """
        buffers = self._buffers_for(length, torch.float32)
        buffers[0].reduce_scatter((views.targets[0] for views in sums), storage)
        return _run_later_stages(buffers)

    def reduce_scatter_unscaled(self, gradient: Views, factors: Tensor) -> Tensor:
        """The same if every rank holds one 16-bit ``gradient``, which has yet to be multiplied by the rank's factor."""
        buffers = self._buffers_for(len(gradient.whole), gradient.whole.dtype)
        buffers[0].reduce_scatter_unscaled(gradient.targets[0], factors)
        return _run_later_stages(buffers)

    def own_offset(self, length: int) -> int:
        """Return the position of this rank's slice in a bucket."""
        return self._slicing(length).start_of(self._stages[-1].own.start)

    def all_gather(self, mean: Views) -> None:
        """Exchange the slices of the mean, which travel back along the same links."""
        for stage, targets, own in zip(self._stages[::-1], mean.targets[::-1], mean.own[::-1], strict=True):
            self.group.exchange(targets, by_rank(dict.fromkeys(stage.sources, own), self.group.size))

    def _views_of(self, bucket: Tensor) -> Views:
        slicing = self._slicing(len(bucket))
        targets = [slicing.split(bucket, stage.targets) for stage in self._stages]
        return Views(bucket, targets, [slicing.select(bucket, stage.own) for stage in self._stages])

    def _buffers_for(self, length: int, dtype: torch.dtype) -> list["_StageBuffer"]:
        if (length, dtype) not in self._buffers:
            buffers = []
            next_targets = [*(stage.targets for stage in self._stages[1:]), {}]
            for number, (stage, targets) in enumerate(zip(self._stages, next_targets, strict=True)):
                take = partial(self._take, f"stage {number}")
                arriving = dtype if number == 0 else torch.float32
                buffers.append(_StageBuffer(self.group, stage, targets, self._slicing(length), arriving, take))
            self._buffers[length, dtype] = buffers
        return self._buffers[length, dtype]

    def _take(self, purpose: str, length: int, dtype: torch.dtype) -> Tensor:
        key = purpose, dtype
        if key in self._memory and len(self._memory[key]) < length:
            # The views would keep the smaller memory alive.
            self._buffers.clear()
            self._scratch.clear()
            del self._memory[key]
        if key not in self._memory:
            self._memory[key] = torch.empty(length, dtype=dtype, device=self.device)
        return self._memory[key][:length]

    def _slicing(self, length: int) -> "_Slicing":
        return _Slicing(length, self.group.size, self._alignment)


def _run_later_stages(buffers: Sequence["_StageBuffer"]) -> Tensor:
    for previous, buffer in pairwise(buffers):
        buffer.reduce_scatter(previous.next_inputs)
    return buffers[-1].results[0]


class _StageBuffer:
    """A matrix with one row for each node that this rank receives in a stage. The rows arrive in ``dtype``."""

    def __init__(
        self,
        group: Group,
        stage: Stage,
        next_targets: dict[int, range],
        slicing: "_Slicing",
        dtype: torch.dtype,
        take_memory: Callable[[int, torch.dtype], Tensor],
    ) -> None:
        self._group = group
        nodes = sorted(node for held in stage.sources.values() for node in held)
        width = slicing.start_of(stage.own.stop) - slicing.start_of(stage.own.start)
        matrix = take_memory(len(nodes) * width, torch.float32).view(len(nodes), width)
        self._matrix = matrix
        rows = dict(zip((start for start, _ in nodes), matrix.unbind(), strict=True))
        arriving_rows = rows
        if dtype != torch.float32:
            self._unscaled = take_memory(matrix.numel(), dtype).view(matrix.shape)
            arriving_rows = dict(zip(rows, self._unscaled.unbind(), strict=True))
            senders = sorted((node, peer) for peer, held in stage.sources.items() for node in held)
            self._senders = torch.tensor([[peer] for _, peer in senders], device=matrix.device)
        self._rounds: list[_ByRank] = [[None] * group.size for _ in range(stage.num_rounds)]
        for peer, held in stage.sources.items():
            for outputs, (start, _) in zip(self._rounds, held, strict=False):
                outputs[peer] = arriving_rows[start]
        self._nodes = nodes
        # The first node of each rank that holds several.
        self._nodes_ahead = {peer: held[0] for peer, held in stage.sources.items() if len(held) > 1}
        self._sends_ahead = self._nodes_ahead.pop(group.rank, None) is not None
        self._additions = [(matrix[left], matrix[right]) for left, right in plan_additions(nodes, stage.results)]
        self.results = [rows[start] for start, _ in stage.results]
        # Both rows, if the stage only adds this rank's sum to one other.
        self._pair: list[Tensor] | None = None
        own_row = self._rounds[0][group.rank]
        is_pair = len(nodes) == 2 and len(stage.results) == 1 and stage.num_rounds == 1
        if is_pair and own_row is not None and dtype == torch.float32:
            # This rank's operand is added straight to the other row, which saves copying up to half of the bucket.
            self._pair = list(rows.values())
            self.results = [row for row in self._pair if row is not own_row]
        self.next_inputs = [slicing.split(row, next_targets, first=stage.own.start) for row in self.results]

    def send_ahead(self, inputs: Sequence[Tensor | None], storage: Tensor) -> None:
        """Run the first round for the ranks that hold several sums, with the rows in ``storage``."""
        rows = dict(zip(self._nodes_ahead, self._stored_rows(storage).unbind(), strict=True))
        self._group.exchange(by_rank(rows, self._group.size), inputs)

    def reduce_scatter(self, sums: Iterable[_ByRank], storage: Tensor | None = None) -> None:
        """Send this rank's ``sums``, and add those that it receives into ``results``."""
        if storage is not None:
            self._matrix.index_copy_(0, self._rows_ahead, self._stored_rows(storage))
        remaining = iter(sums)
        rank = self._group.rank
        for number, outputs in enumerate(self._rounds):
            inputs: Sequence[Tensor | None] = next(remaining, ())
            if number == 0 and storage is not None:
                missing = [None if peer in self._nodes_ahead else row for peer, row in enumerate(outputs)]
                self._group.exchange(missing, () if self._sends_ahead else inputs)
            else:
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
        (outputs,) = self._rounds
        self._group.exchange(outputs, inputs)
        own_row = outputs[self._group.rank]
        own = inputs[self._group.rank]
        assert own_row is not None and own is not None
        own_row.copy_(own)
        torch.mul(self._unscaled, factors[self._senders], out=self._matrix)
        for left, right in self._additions:
            left.add_(right)

    @cached_property
    def _rows_ahead(self) -> Tensor:
        rows = {node: row for row, node in enumerate(self._nodes)}
        indices = [rows[node] for node in self._nodes_ahead.values()]
        return torch.tensor(indices, dtype=torch.int64, device=self._matrix.device)

    def _stored_rows(self, storage: Tensor) -> Tensor:
        num_rows = len(self._nodes_ahead)
        width = self._matrix.size(1)
        return storage[: num_rows * width].view(num_rows, width)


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
        return by_rank({peer: self.select(values, slices, first) for peer, slices in targets.items()}, self.num_ranks)
