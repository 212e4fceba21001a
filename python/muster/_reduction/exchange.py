"""The two ways in which the gradients of a step's shards become their mean."""

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from muster._checks.warnings import Warnings
from muster._host.tree import Node, merge_path
from muster._probe.profiler import PROFILER
from muster._reduction.all_reduce import AllReduce, Term, create_summary
from muster._reduction.area_pool import AreaPool, LazyAreaPool
from muster._reduction.device_overlap import AccumulatingOverlap, Overlap
from muster._reduction.gradient_area import HAS_GRADIENT_HOOK, Area, GradientArea
from muster._reduction.group import Group, GroupError
from muster._reduction.host_overlap import HostOverlap, SendPart
from muster._reduction.lazy_area import LazyArea
from muster._reduction.offloading import Offloading, OverlapMemory
from muster._reduction.overlap import CHANGED_BY_LOOP, Backoff, Obstacle, Traffic
from muster._reduction.wire_format import HALF_DTYPES
from muster._reduction.worker import Worker
from muster._state.state import State
from muster._tensors.checksum import NOT_FINITE, VectorChecksum, to_integer
from muster._tensors.host_reads import HostReads
from muster._tensors.memory import is_on_device, pin
from muster._tensors.timestamps import ShardTimer

# Serializes the results of a shard, once they have been read from the device.
Encode = Callable[[], bytes]
# The tree nodes of each rank, as a command has them: each is a list of its start and its end.
_JsonHoldings = Sequence[Sequence[Sequence[int]]]


class Exchange(Protocol):
    """Takes the gradients of this process's shards, and provides the mean over all shards."""

    # The digest of the last mean, or an empty string if the host computes it.
    digest: str

    def begin_shard(self, shard: int, plan: Any, is_one_micro_batch: bool) -> Area:
        """Return the area for a shard."""

    def overlapping(self, is_first: bool, current_factor: Callable[[], float]) -> AbstractContextManager[None]:
        """Return a context for the shard's last micro-batch, whose gradients may be sent as soon as they exist."""

    def shard_checksum(self) -> int:
        """Return the checksum of the area's gradients and buffers, in an audited step. This waits for the device."""

    def discard_shard(self) -> None:
        """End a shard that was computed only for its checksum."""

    def end_shard(self, encode: Encode) -> bytes:
        """Take the gradient from the area. Returns the shard's results for the host, unless they are sent later."""

    def mean(self) -> tuple[Area, float | None]:
        """Return the mean over all shards, and the norm of its gradients if that is known."""

    def traffic(self) -> Traffic:
        """Describe the last all-reduce. Call this only while the profiler runs."""


class HostExchange:
    """Passes each shard's gradient to the host, through the start of its ``memory``."""

    digest = ""

    def __init__(self, state: State, memory: Tensor, reads: HostReads, warnings: Warnings, send: SendPart) -> None:
        self._shared = memory[: state.num_elements]
        self._create_overlap = partial(HostOverlap, state.dense_parameters, state.device, send)
        self._overlap: HostOverlap | None = None
        self._backoff = Backoff(warnings)
        self._obstacle: Obstacle | None = None
        self._reads = reads
        # A GPU scales and accumulates its own gradients, so that they are the same as without the host copy.
        self._is_separate = is_on_device(state.device) and not state.updates_in_half_precision
        flat = torch.empty_like(self._shared, device=state.device) if self._is_separate else self._shared
        self._area = GradientArea(state.dense_parameters, state.buffers.reduced_shapes, flat)
        if state.device.type == "cuda":
            pin(memory, state.device, self)

    def begin_shard(self, shard: int, plan: Any, is_one_micro_batch: bool) -> Area:
        self._obstacle = "shared_memory"
        if plan and plan.get("sends_parts"):
            if plan["were_parts_changed"]:
                self._backoff.begin()
            self._obstacle = "changed_gradient" if self._backoff.is_active else None
        return self._area

    def overlapping(self, is_first: bool, current_factor: Callable[[], float]) -> AbstractContextManager[None]:
        if self._obstacle:
            return nullcontext()
        self._overlap = self._overlap or self._create_overlap()
        return self._overlap.sending(self._shard_area(), is_first, current_factor)

    def shard_checksum(self) -> int:
        return _audit_checksum(self._area)

    def discard_shard(self) -> None:
        """Do nothing: the host does not read the area."""

    def end_shard(self, encode: Encode) -> bytes:
        if self._is_separate:
            self._shared.copy_(self._area.flat)
        self._reads.flush()
        return encode()

    def mean(self) -> tuple[Area, float | None]:
        self._backoff.count_step()
        return self._read_mean(), None

    def traffic(self) -> Traffic:
        num_hidden = self._overlap.num_hidden if self._overlap and not self._obstacle else 0
        return Traffic(4 * self._area.num_gradients, 4 * (self._area.num_gradients - num_hidden), self._obstacle)

    def _shard_area(self) -> Area:
        return self._area

    def _read_mean(self) -> Area:
        if self._is_separate:
            self._area.flat.copy_(self._shared)
        return self._area


class LazyHostExchange(HostExchange):
    """The host exchange of a job without master weights. Only the host's memory has float32 gradients."""

    def __init__(self, state: State, memory: Tensor, reads: HostReads, warnings: Warnings, send: SendPart) -> None:
        super().__init__(state, memory, reads, warnings, send)
        self._create_area = partial(LazyArea, state.dense_parameters, state.buffers.reduced_shapes, state.device)
        self._leaf: Area | None = None

    def begin_shard(self, shard: int, plan: Any, is_one_micro_batch: bool) -> Area:
        super().begin_shard(shard, plan, is_one_micro_batch)
        self._leaf = self._create_area()
        return self._leaf

    def shard_checksum(self) -> int:
        self._move_to_host()
        return super().shard_checksum()

    def end_shard(self, encode: Encode) -> bytes:
        self._move_to_host()
        return super().end_shard(encode)

    def _shard_area(self) -> Area:
        assert self._leaf is not None
        return self._leaf

    def _read_mean(self) -> Area:
        area = self._create_area()
        area.copy_from(self._shared, start=0)
        return area

    def _move_to_host(self) -> None:
        if self._leaf is not None:
            self._leaf.convert_into(self._area)
        self._leaf = None


class _Leaf(NamedTuple):
    """A shard and its gradient, which is a leaf of the tree."""

    shard: int
    area: Area


class GroupExchange:
    """Sums this process's shards on its device, and all-reduces the sums over a process group.

    The sums are kept until the step is committed, so that another group can repeat the all-reduce.
    """

    def __init__(self, state: State, num_shards: int, reads: HostReads, warnings: Warnings) -> None:
        self._num_shards = num_shards
        self._device = state.device
        self._reads = reads
        self._worker = Worker(state.device)
        self.timer = ShardTimer(state.device)
        self.group: Group | None = None
        pool_type = LazyAreaPool if state.updates_in_half_precision else AreaPool
        self._pool = pool_type(state.dense_parameters, state.buffers.reduced_shapes, state.device)
        self._offloading = Offloading(state.device, 4 * state.num_elements, warnings)
        half_bytes = sum(
            2 * parameter.numel() for _, parameter in state.dense_parameters if parameter.dtype in HALF_DTYPES
        )
        self._overlap_memory = OverlapMemory(state.device, half_bytes, sum_bytes=4 * state.num_elements)
        # Only the sum of the newest shard alone may be in half precision.
        self._sums: dict[Node, Area] = {}
        self._encoders: dict[int, Encode] = {}
        # The newest shard, until it has been added to the sums.
        self._leaf: _Leaf | None = None
        # Whether an overlap of that shard would leave the memory of the result to sums that are sent ahead.
        self._may_send_ahead = True
        self._running: AllReduce | None = None
        self._overlap: Overlap | None = None
        # The tree nodes of each rank, if the all-reduce may start during the current shard.
        self._planned_holdings: _JsonHoldings | None = None
        self._backoff = Backoff(warnings)
        self._lacks_memory = False
        self._traffic = Traffic(gradient_bytes=0, late_bytes=0, obstacle=None)
        # The parameters that have ever had a gradient in this process.
        self._used: set[int] = set()
        self._result: Area | None = None
        # The norm of the result, if that is valid.
        self._norm: float | None = None
        num_gradients = sum(parameter.numel() for _, parameter in state.dense_parameters)
        self._summary = create_summary(num_gradients, state.device)
        self.digest = ""

    def begin_shard(self, shard: int, plan: Any, is_one_micro_batch: bool) -> Area:
        self.cancel()
        self._release_result()
        if plan["is_first"]:
            self._release_sums()
        if not plan.get("has_extra_shards") and plan["is_first"]:
            self._pool.clear_host()
        is_offloading = plan.get("has_extra_shards") and self._offloading.is_needed(len(self._sums))
        convert = self._pool.to_host if is_offloading else self._pool.to_float32
        sums = {node: convert(area) for node, area in self._sums.items()}
        self._sums.update(sums)
        area = self._pool.take_for_shard(is_one_micro_batch)
        self._leaf = _Leaf(shard, area)
        has_peers = self.group is not None and self.group.size > 1
        # A rank without shards joins the all-reduce only once all others have reported theirs.
        is_planned = plan["overlap"] and all(plan["overlap"]) and has_peers and not plan.get("audit")
        self._planned_holdings = plan["overlap"] if is_planned else None
        self._may_send_ahead = is_one_micro_batch and not self._is_offloading()
        if self.group is not None and self._planned_holdings:
            # Only this rank's last sum may be unfinished.
            start, end = self._planned_holdings[self.group.rank][-1]
            self._may_send_ahead &= start <= shard < end
        return area

    def overlapping(self, is_first: bool, current_factor: Callable[[], float]) -> AbstractContextManager[None]:
        assert self._leaf is not None
        area = self._leaf.area
        may_overlap = HAS_GRADIENT_HOOK and self._used and not self._is_offloading() and not self._backoff.is_active
        if not self._planned_holdings or not may_overlap:
            return nullcontext()
        if not self._may_send_ahead and self._worker.reducer is not None and self._worker.reducer.sends_ahead:
            # The other ranks rely on the last vote.
            return nullcontext()
        # Without an overlap, half-precision `.grad` and the mean take turns in the same memory.
        self._lacks_memory = area.parameter_layout.has_half_precision and not (is_first or self._has_room_for_overlap())
        if self._lacks_memory:
            return nullcontext()
        area.staging = None
        area.apply_pending_factor()
        node, term = self._leaf_term()
        self._running = self._all_reduce(self._planned_holdings, {node: term})
        overlap_type = Overlap if is_first else AccumulatingOverlap
        self._overlap = overlap_type(self._running, term, area, current_factor, self._used)
        area.on_gradient = self._overlap.on_gradient
        return nullcontext()

    def shard_checksum(self) -> int:
        assert self._leaf is not None
        shard, area = self._leaf
        self._used.update(area.used)
        converted = self._pool.to_float32(area)
        self._leaf = _Leaf(shard, converted)
        return _audit_checksum(converted)

    def discard_shard(self) -> None:
        assert self._leaf is not None
        self._pool.release(self._leaf.area)
        self._leaf = None
        self.timer.stop()

    def end_shard(self, encode: Encode) -> bytes:
        assert self._leaf is not None
        shard, area = self._leaf
        self._encoders[shard] = encode
        self._used.update(area.used)
        if self._overlap is not None:
            self._overlap.finish()
        elif not self._is_offloading():
            # A sum in host memory is added in the all-reduce instead, so that it need not travel back and forth.
            self._add_leaf()
        self.timer.stop()
        if self._planned_holdings:
            # Another program may wait for its whole GPU, and so for the buckets that it has started, before it reports.
            self._running = self._running or self._all_reduce(self._planned_holdings, {})
            self._running.start_remaining()
        return b""

    def reduce(self, holdings: _JsonHoldings) -> list[bytes]:
        """Compute the mean, given each rank's tree nodes. Returns the results of this rank's shards, in order."""
        assert self.group is not None
        try:
            # The first attempt may be invalid because of any rank's overlap, even if this rank had none.
            if not self._finish(self._running or self._all_reduce(holdings, {})):
                self._add_leaf()
                self._finish(self._all_reduce(holdings, {}))
        except GroupError:
            self.cancel()
            raise
        if self._leaf is not None and self._norm is not None and not math.isfinite(self._norm):
            self._leaf.area.settle()
        self._backoff.count_step()
        return [self._encoders[shard]() for start, end in holdings[self.group.rank] for shard in range(start, end)]

    def mean(self) -> tuple[Area, float | None]:
        assert self._result is not None and self._norm is not None, "the step was committed without an all-reduce"
        self._release_sums()
        norm = self._norm
        self._norm = None
        return self._result, norm

    def traffic(self) -> Traffic:
        return self._traffic

    def spare_views(self) -> Sequence[Tensor] | None:
        """Return an unused tensor for each parameter, if there are any. Do not call this during an update."""
        if self._running is None and self._norm is None:
            self._release_result()
        return self._pool.spare_views()

    def cancel(self) -> None:
        """Stop any all-reduce that is in progress, and keep the sums."""
        if self._running is not None:
            self._running.cancel()
        self._running = self._overlap = None
        self._add_leaf()

    def free(self) -> None:
        """Free all gradients."""
        self.cancel()
        self._release_sums()
        self._release_result()
        self._pool.clear()
        self._worker.reducer = None

    def _all_reduce(self, holdings: _JsonHoldings, terms: dict[Node, Term]) -> AllReduce:
        """Prepare an all-reduce of ``terms`` and of this rank's other sums."""
        assert self.group is not None
        nodes = [[(start, end) for start, end in pairs] for pairs in holdings]
        if not terms and self._leaf is not None:
            terms = dict([self._leaf_term()])
        terms = {node: Term(area, area.pending_factor) for node, area in self._sums.items()} | terms
        own = [terms[node] for node in nodes[self.group.rank]]
        self._release_result()
        self._result = self._pool.take_for_mean()
        all_reduce = AllReduce(self.group, self._worker, nodes, own, self._result, self._summary)
        all_reduce.send_ahead(is_in_favor=self._may_send_ahead)
        return all_reduce

    def _leaf_term(self) -> tuple[Node, Term]:
        """Return the node that the newest shard completes, and its sum."""
        assert self._leaf is not None
        shard, area = self._leaf
        node, siblings = merge_path((shard, shard + 1), self._sums, self._num_shards)
        return node, Term(area, area.pending_factor, [self._pool.to_float32(self._sums[each]) for each in siblings])

    def _is_offloading(self) -> bool:
        return any(area.device != self._device for area in self._sums.values())

    def _finish(self, all_reduce: AllReduce) -> bool:
        """Wait for an all-reduce, and read everything that the step needs on the host. Returns whether it is valid."""
        self._running = all_reduce
        all_reduce.join()
        assert self._result is not None
        values: list[float] = []
        self._reads.add(torch.cat([self._summary.norms, self._result.flag]), values.extend)
        self._reads.add(self._summary.digest, values.extend)
        self._reads.flush()
        all_reduce.group.check()
        if PROFILER.is_running:
            self._traffic = self._measure_traffic(all_reduce)
        self._running = self._overlap = None
        *norms, flag, low, high = values
        # A norm can overflow although all elements are finite.
        is_finite = math.isfinite(sum(norms)) or self._result.is_finite()
        self.digest = f"{to_integer([low, high]):016x}" if is_finite else NOT_FINITE
        if flag * self._num_shards > CHANGED_BY_LOOP / 2:
            self._backoff.begin()
        self._norm = None if flag else math.hypot(*norms)
        return not flag

    def _has_room_for_overlap(self) -> bool:
        has_completed_step = bool(self.digest)
        return has_completed_step and self._overlap_memory.has_room(len(self._sums))

    def _measure_traffic(self, all_reduce: AllReduce) -> Traffic:
        obstacle: Obstacle | None = None
        if self._backoff.is_active:
            obstacle = "changed_gradient"
        elif self._lacks_memory:
            obstacle = "device_memory"
        late_bytes = all_reduce.gradient_bytes(first_bucket=self._overlap.num_hidden if self._overlap else 0)
        return Traffic(all_reduce.gradient_bytes(), late_bytes, obstacle)

    def _add_leaf(self) -> None:
        if self._leaf is None:
            return
        shard, area = self._leaf
        self._leaf = None
        area.settle()
        node, siblings = merge_path((shard, shard + 1), self._sums, self._num_shards)
        for addend in map(self._sums.pop, siblings):
            assert isinstance(addend, GradientArea)
            area.add_to(addend)
            self._pool.release(area)
            area = addend
        self._sums[node] = area

    def _release_sums(self) -> None:
        for area in self._sums.values():
            self._pool.release(area)
        if self._leaf is not None:
            self._pool.release(self._leaf.area)
        self._sums = {}
        self._encoders = {}
        self._leaf = None

    def _release_result(self) -> None:
        if self._result is not None:
            self._pool.release(self._result)
        self._result = self._norm = None


def _audit_checksum(area: GradientArea) -> int:
    values = area.flat[: len(area.flat) - len(area.flag)]
    return to_integer(VectorChecksum(len(values), values.device, is_strict=True)(values).tolist())
