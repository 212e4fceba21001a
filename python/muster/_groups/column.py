"""The all-reduce of partial sums among the members at one position of all groups."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress

import torch
from torch import Tensor

from muster._checks.warnings import Warnings
from muster._groups.buckets import Buckets
from muster._groups.connection import Command, Settings
from muster._groups.overlap import GroupOverlap
from muster._groups.state import GroupState
from muster._groups.sums import PartialSums
from muster._host.tree import Node
from muster._reduction.group import AbortListener, Group, GroupError, StuckError
from muster._reduction.offloading import OverlapMemory
from muster._reduction.overlap import CHANGED_BY_LOOP, Backoff
from muster._reduction.schedule import Holdings
from muster._reduction.worker import Worker


class Column:
    """The connection to the members at this position of all groups.

    The mean normally overwrites a partial sum, to save memory. If all members have room for both, they agree to keep
    their sums, and each may then start the all-reduce during its backward pass.
    """

    def __init__(self, settings: Settings, state: GroupState, sums: PartialSums, warnings: Warnings) -> None:
        self._host = settings.host
        self._has_old_rank = settings.has_old_rank
        # A pipeline runs several backward passes, and an elastic group does not use FSDP's gradients.
        self._supports_overlap = not (state.has_stages or settings.is_elastic)
        self._state = state
        self._sums = sums
        self._device = state.device
        self._sizes = [shape.numel() for shape in sums.shapes]
        self._listener = AbortListener(settings.abort_pipe, settings.aborted)
        self._group: Group | None = None
        self._prefix = ""
        self._worker = Worker(state.device)
        self._backoff = Backoff(warnings)
        self._memory = OverlapMemory(state.device, num_bytes=4 * sum(self._sizes), sum_bytes=4 * sum(self._sizes))
        # The first update allocates the optimizer's state, so it must precede any measurement.
        self._has_completed_step = False
        self._may_overlap = False
        # The reduction that the rank expects after the current shards.
        self._expected: Command | None = None
        self._overlap: GroupOverlap | None = None

    def expect(self, reduction: Command | None) -> None:
        """Prepare for new shards or for none, and end an all-reduce that has started with the previous ones."""
        if (overlap := self._overlap) is not None:
            overlap.buckets.group.abort()
            with suppress(GroupError):
                self._join(overlap)
        self._expected = reduction

    def overlapping(
        self, shard: int, used: set[int], totals: Mapping[int, Tensor], current_factor: Callable[[], float]
    ) -> AbstractContextManager[None]:
        """Return a context for the last micro-batch of the last shard, during which the all-reduce may start."""
        is_on_device = all(tensors[0].device == self._device for tensors in filter(None, self._sums.by_node.values()))
        self._overlap = self._begin_overlap() if used and is_on_device else None
        if self._overlap is None:
            return nullcontext()
        return self._overlap.watching(shard, self._state.parameters, used, totals, current_factor)

    def end_shards(self) -> None:
        """Start the rest of the all-reduce. Another member may wait for its whole GPU before it reports its shards."""
        self._overlap = self._overlap or self._begin_overlap()
        if self._overlap:
            self._overlap.start_remaining()

    def reduce(self, command: Command) -> list[Tensor]:
        """Return the mean over all shards, or raise ``GroupError``."""
        holdings = _holdings(command)
        expected = self._expected
        if expected is None or _prefix(expected) != _prefix(command) or _holdings(expected) != holdings:
            self.expect(None)
        if len(holdings) == 1 or not any(self._sizes):
            return self._own_sum(holdings[command["index"]])
        try:
            group = self._connect(command)
            if self._overlap:
                mean, flag = self._join(self._overlap)
            else:
                mean = self._reduce_at_once(group, holdings, keeps_sums=self._may_overlap)
                flag = self._sums.divisor.new_zeros(1)
            # Any member's overlap may have been invalid, even if this member had none.
            if self._agree(group, flag):
                return mean
            del mean
            mean = self._reduce_at_once(group, holdings, keeps_sums=False)
            group.synchronize()
            return mean
        finally:
            self.expect(None)

    def close(self) -> None:
        """Leave the column."""
        self._listener.release()
        self.expect(None)

    def _begin_overlap(self) -> GroupOverlap | None:
        if not self._may_overlap or self._expected is None or _prefix(self._expected) != self._prefix:
            return None
        holdings = _holdings(self._expected)
        # A group without shards joins the all-reduce only once all others have reported theirs.
        if not all(holdings):
            return None
        assert self._group is not None
        buckets = Buckets(self._group, holdings, self._sizes, self._sums.divisor)
        return GroupOverlap(buckets, self._worker, self._sums, holdings[self._group.rank])

    def _join(self, overlap: GroupOverlap) -> tuple[list[Tensor], Tensor]:
        self._overlap = None
        try:
            return overlap.join()
        except StuckError as error:
            # The state and the sums are intact. If no other group can be used, the rank restarts this program.
            self._worker = Worker(self._device)
            raise GroupError(str(error)) from None

    def _connect(self, command: Command) -> Group:
        prefix = _prefix(command)
        if self._group is None or prefix != self._prefix:
            self._prefix = prefix
            self._may_overlap = False
            self._group = Group(self._device, command["generation"], command["index"], len(command["holdings"]))
            self._listener.watch(self._group)
            self._group.connect(command["store"], self._host, prefix)
        self._group.check()
        return self._group

    def _own_sum(self, nodes: Sequence[Node]) -> list[Tensor]:
        """Return a sum that the mean can overwrite, or else zeros. A sum may have been moved to host memory."""
        own = (self._sums.by_node[node] for node in nodes)
        on_device = (tensors for tensors in own if tensors and tensors[0].device == self._device)
        first = next(on_device, None)
        return self._sums.zeros() if first is None else list(first)

    def _reduce_at_once(self, group: Group, holdings: Holdings, keeps_sums: bool) -> list[Tensor]:
        sums = self._sums
        nodes = holdings[group.rank]
        if keeps_sums or self._has_old_rank:
            mean = sums.zeros()
        else:
            mean = self._own_sum(nodes)
            sums.is_overwritten = True
        # The root is already divided.
        divisor = torch.ones_like(sums.divisor) if [sums.root] in holdings else sums.divisor
        buckets = Buckets(group, holdings, self._sizes, divisor)
        terms = [buckets.vector(sums.by_node[node]) for node in nodes]
        for number in range(len(buckets)):
            buckets.reduce(number, terms, buckets.vector(mean))
        return mean

    def _agree(self, group: Group, flag: Tensor) -> bool:
        """Wait for the mean, and decide whether the next step may overlap. Returns whether the mean is valid."""
        self._backoff.count_step()
        # While it computes its last shard, a member keeps up to one sum for each level of the tree.
        num_sums = (len(self._sums.shards) - 1).bit_length()
        has_room = self._has_completed_step and self._memory.has_room(num_sums)
        is_willing = self._supports_overlap and has_room and not self._backoff.is_active
        flags, votes = group.all_gather(torch.cat([flag, flag.new_full((1,), is_willing)])).T.tolist()
        group.check()
        if max(flags) >= CHANGED_BY_LOOP:
            self._backoff.begin()
        self._may_overlap = all(votes) and max(flags) < CHANGED_BY_LOOP
        self._has_completed_step = True
        return not any(flags)


def _prefix(reduction: Command) -> str:
    return f"{reduction['column']}/{reduction['generation']}"


def _holdings(reduction: Command) -> Holdings:
    return [[(start, end) for start, end in nodes] for nodes in reduction["holdings"]]
