"""The all-reduce of partial sums among the members at one position of all groups."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress

import torch
from torch import Tensor

from muster._checks.warnings import Warnings
from muster._groups.buckets import TensorList
from muster._groups.connection import Command, Settings
from muster._groups.members import Members
from muster._groups.overlap import GradientArrivals, GroupOverlap
from muster._groups.state import GroupState
from muster._groups.sums import PartialSums
from muster._host.tree import Node, merge_path
from muster._reduction.all_reduce import AllReduce, Term
from muster._reduction.group import AbortListener, Group, GroupError, StuckError
from muster._reduction.offloading import OverlapMemory
from muster._reduction.overlap import CHANGED_BY_LOOP, Backoff
from muster._reduction.schedule import Holdings
from muster._reduction.vector import Vector
from muster._reduction.worker import Worker


class Column:
    """The connection to the members at this position of all groups.

    The mean normally overwrites a partial sum, to save memory. If all members have room for both, they agree to keep
    their sums, and each may then start the all-reduce during its backward pass.
    """

    def __init__(
        self,
        settings: Settings,
        state: GroupState,
        members: Members,
        sums: PartialSums,
        warnings: Warnings,
        *,
        has_ddp: bool,
    ) -> None:
        self._host = settings.host
        # A pipeline runs several backward passes, and an elastic group does not use FSDP's gradients. DDP writes its
        # mean only at the end of the backward pass.
        self._supports_overlap = not (state.has_stages or settings.is_elastic or has_ddp)
        self._state = state
        self._members = members
        self._sums = sums
        self._device = state.device
        self._num_bytes = 4 * sum(shape.numel() for shape in sums.shapes)
        self._listener = AbortListener(settings.abort_pipe, settings.aborted)
        self._group: Group | None = None
        self._prefix = ""
        self._worker = Worker(state.device)
        self._backoff = Backoff(warnings)
        self._arrivals = GradientArrivals()
        self._memory = OverlapMemory(state.device, num_bytes=self._num_bytes, sum_bytes=self._num_bytes)
        # The first update allocates the optimizer's state, so it must precede any measurement.
        self._has_completed_step = False
        self._may_overlap = False
        # The reduction that the rank expects after the current shards.
        self._expected: Command | None = None
        # The all-reduce that has started for it, and a flag that is set if that is invalid.
        self._running: AllReduce | None = None
        self._flag = sums.divisor.new_zeros(1)
        # The node that the last shard completes, during that shard's overlap.
        self._overlap: tuple[Node, GroupOverlap] | None = None

    def expect(self, reduction: Command | None) -> None:
        """Prepare for new shards or for none, and end an all-reduce that has started with the previous ones."""
        self._overlap = None
        if (running := self._running) is not None:
            with suppress(GroupError):
                self._end(running.cancel)
        self._flag.zero_()
        self._expected = reduction

    def overlapping(
        self, shard: int, used: set[int], totals: Mapping[int, Tensor], current_factor: Callable[[], float]
    ) -> AbstractContextManager[None]:
        """Return a context for the last micro-batch of the last shard, during which the all-reduce may start.

        All members of the group must call this.
        """
        sums = self._sums
        _, num_shards = sums.root
        holdings = self._expected_holdings()
        is_on_device = all(tensors[0].device == self._device for tensors in filter(None, sums.by_node.values()))
        is_able = bool(holdings and used and is_on_device)
        if self._supports_overlap and self._device.type == "cuda" and num_shards > 1:
            # If only some members overlapped, NCCL's calls for the columns and for FSDP would have no common order.
            is_able = all(self._members.gather("the last micro-batch", is_able))
        if not is_able:
            must_observe = self._supports_overlap and num_shards > 1 and not self._arrivals.has_observed
            return self._arrivals.watching(self._state.parameters) if must_observe else nullcontext()
        assert holdings is not None
        node, siblings = merge_path((shard, shard + 1), sums.by_node, num_shards)
        term = Term(sums.empty_vector())
        self._running = self._all_reduce(holdings, term.vector, {node: term})
        addends = [sums.by_node[sibling] for sibling in siblings]
        overlap = GroupOverlap(self._running, term, addends, self._state.parameters, used)
        self._overlap = node, overlap
        return overlap.watching(self._arrivals, totals, current_factor)

    def end_shards(self) -> None:
        """Start the rest of the all-reduce. Another member may wait for its whole GPU before it reports its shards."""
        if self._overlap is not None:
            node, overlap = self._overlap
            self._overlap = None
            self._flag = overlap.early.finish(self._sums.vector(node), factor=1.0)
        elif holdings := self._expected_holdings():
            self._running = self._all_reduce(holdings, self._sums.empty_vector(), {})
        if self._running is not None:
            self._running.start_remaining()

    def reduce(self, command: Command) -> list[Tensor]:
        """Return the mean over all shards, or raise ``GroupError``."""
        holdings = holdings_of(command)
        expected = self._expected
        if expected is None or _prefix(expected) != _prefix(command) or holdings_of(expected) != holdings:
            self.expect(None)
        if len(holdings) == 1 or self._num_bytes == 0:
            # The last group may need the memory of these buffers.
            self._worker.reducer = None
            return self._own_sum(holdings[command["index"]])
        try:
            group = self._connect(command)
            mean = self._join(self._running or self._begin_late(holdings, keeps_sums=self._may_overlap))
            # Any member's overlap may have been invalid, even if this member had none.
            if self._agree(group, self._flag):
                return mean
            del mean
            mean = self._join(self._begin_late(holdings, keeps_sums=False))
            group.confirm()
            return mean
        finally:
            self.expect(None)

    def gather(self, command: Command, values: Tensor) -> Tensor:
        """Return a matrix with a vector of each group, or raise ``GroupError``. Call this after :meth:`reduce`."""
        group = self._connect(command)
        rows = group.all_gather(values)
        group.confirm()
        return rows

    def close(self) -> None:
        """Leave the column."""
        self._listener.release()
        self.expect(None)

    def _expected_holdings(self) -> Holdings | None:
        """Return the tree nodes of each group, if their all-reduce may start before the rank asks for it."""
        if not self._may_overlap or self._expected is None or _prefix(self._expected) != self._prefix:
            return None
        holdings = holdings_of(self._expected)
        # A group without shards joins the all-reduce only once all others have reported theirs.
        return holdings if all(holdings) else None

    def _all_reduce(self, holdings: Holdings, mean: Vector, terms: Mapping[Node, Term]) -> AllReduce:
        """Prepare an all-reduce of ``terms`` and of this member's other sums."""
        assert self._group is not None
        sums = self._sums
        own = [terms.get(node) or Term(sums.vector(node)) for node in holdings[self._group.rank]]
        # The root is already divided.
        divisor = 1 if [sums.root] in holdings or not sums.is_averaged else None
        return AllReduce(self._group, self._worker, holdings, own, mean, divisor=divisor)

    def _begin_late(self, holdings: Holdings, keeps_sums: bool) -> AllReduce:
        assert self._group is not None
        if keeps_sums:
            return self._all_reduce(holdings, self._sums.empty_vector(), {})
        self._sums.is_overwritten = True
        mean = self._sums.vector_of(self._own_sum(holdings[self._group.rank]))
        return self._all_reduce(holdings, mean, {})

    def _join(self, all_reduce: AllReduce) -> list[Tensor]:
        self._end(all_reduce.join)
        assert isinstance(all_reduce.result, TensorList)
        return list(all_reduce.result.tensors)

    def _end(self, wait: Callable[[], None]) -> None:
        self._running = None
        try:
            wait()
        except StuckError as error:
            # The state is intact. If no other group can be used, the rank restarts this program.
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

    def _agree(self, group: Group, flag: Tensor) -> bool:
        """Wait for the mean, and decide whether the next step may overlap. Returns whether the mean is valid."""
        self._backoff.count_step()
        # While it computes its last shard, a member keeps up to one sum for each level of the tree.
        num_sums = (len(self._sums.shards) - 1).bit_length()
        has_room = self._has_completed_step and self._memory.has_room(num_sums)
        is_willing = self._supports_overlap and has_room and not self._backoff.is_active
        gathered = group.all_gather(torch.cat([flag, flag.new_full((1,), is_willing)]))
        # Unlike a job without groups, these members update without a further agreement between their ranks.
        group.confirm()
        flags, votes = gathered.T.tolist()
        if max(flags) >= CHANGED_BY_LOOP:
            self._backoff.begin()
        self._may_overlap = all(votes) and max(flags) < CHANGED_BY_LOOP
        self._has_completed_step = True
        return not any(flags)


def _prefix(reduction: Command) -> str:
    return f"{reduction['column']}/{reduction['generation']}"


def holdings_of(reduction: Command) -> Holdings:
    return [[(start, end) for start, end in nodes] for nodes in reduction["holdings"]]
