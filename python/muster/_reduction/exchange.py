"""The two ways in which the gradients of a step's shards become their mean."""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor

from muster._checks.warnings import Warnings
from muster._host.tree import Node, parent_and_sibling
from muster._reduction.all_reduce import AllReduce, Term, Worker
from muster._reduction.area_pool import AreaPool, LazyAreaPool
from muster._reduction.gradient_area import HAS_GRADIENT_HOOK, Area, GradientArea
from muster._reduction.group import Group, GroupError
from muster._reduction.lazy_area import LazyArea
from muster._reduction.offloading import Offloading
from muster._reduction.overlap import CHANGED_BY_LOOP, Overlap
from muster._state.state import State
from muster._tensors.checksum import NOT_FINITE, VectorChecksum, to_integer
from muster._tensors.host_reads import HostReads
from muster._tensors.memory import is_on_device, pin
from muster._tensors.timestamps import ShardTimer

# The number of reductions without overlap after one that had to be repeated.
_OVERLAP_BACKOFF = 1000
_OVERLAP_WARNING = (
    "the inner loop changes gradients or their weight after a backward pass, so communication cannot overlap with it;"
    " call step.weigh before backward(), and backward() once per micro-batch"
)

# Serializes the results of a shard, once they have been read from the device.
Encode = Callable[[], bytes]


class Exchange(Protocol):
    """Takes the gradients of this process's shards, and provides the mean over all shards."""

    # The digest of the last mean, or an empty string if the host computes it.
    digest: str

    def begin_shard(self, shard: int, plan: Any, current_factor: Callable[[], float] | None) -> Area:
        """Return the area for a shard. ``current_factor`` is given if the shard has only one micro-batch."""

    def shard_checksum(self) -> int:
        """Return the checksum of the area's gradients and buffers, in an audited step. This waits for the device."""

    def discard_shard(self) -> None:
        """End a shard that was computed only for its checksum."""

    def end_shard(self, encode: Encode) -> bytes:
        """Take the gradient from the area. Returns the shard's results for the host, unless they are sent later."""

    def mean(self) -> tuple[Area, float | None]:
        """Return the mean over all shards, and the norm of its gradients if that is known."""


class HostExchange:
    """Passes each shard's gradient to the host, through the start of its ``memory``."""

    digest = ""

    def __init__(self, state: State, memory: Tensor, reads: HostReads) -> None:
        self._shared = memory[: state.num_elements]
        self._reads = reads
        # A GPU scales and accumulates its own gradients, so that they are the same as without the host copy.
        self._is_separate = is_on_device(state.device) and not state.updates_in_half_precision
        flat = torch.empty_like(self._shared, device=state.device) if self._is_separate else self._shared
        self._area = GradientArea(state.parameters, state.buffers.shapes, flat)
        if state.device.type == "cuda":
            pin(memory, state.device, self)

    def begin_shard(self, shard: int, plan: Any, current_factor: Callable[[], float] | None) -> Area:
        return self._area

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
        if self._is_separate:
            self._area.flat.copy_(self._shared)
        return self._area, None


class LazyHostExchange(HostExchange):
    """The same for a job without master weights. Only the host's memory has float32 gradients."""

    def __init__(self, state: State, memory: Tensor, reads: HostReads) -> None:
        super().__init__(state, memory, reads)
        self._create_area = partial(LazyArea, state.parameters, state.buffers.shapes, state.device)
        self._leaf: Area | None = None

    def begin_shard(self, shard: int, plan: Any, current_factor: Callable[[], float] | None) -> Area:
        self._leaf = self._create_area()
        return self._leaf

    def shard_checksum(self) -> int:
        self._move_to_host()
        return super().shard_checksum()

    def end_shard(self, encode: Encode) -> bytes:
        self._move_to_host()
        return super().end_shard(encode)

    def mean(self) -> tuple[Area, float | None]:
        area = self._create_area()
        area.copy_from(self._shared, start=0)
        return area, None

    def _move_to_host(self) -> None:
        if self._leaf is not None:
            self._leaf.copy_to(self._shared, start=0)
            self._area.multiply(self._leaf.pending_factor)
        self._leaf = None


class GroupExchange:
    """Sums this process's shards on its device, and all-reduces the sums over a process group.

    The sums are kept until the step is committed, so that another group can repeat the all-reduce.
    """

    def __init__(self, state: State, num_shards: int, is_fast: bool, reads: HostReads, warnings: Warnings) -> None:
        self._num_shards = num_shards
        self._is_fast = is_fast
        self._reads = reads
        self._warnings = warnings
        self._worker = Worker(state.device)
        self.timer = ShardTimer(state.device)
        self.group: Group | None = None
        pool_type = LazyAreaPool if state.updates_in_half_precision else AreaPool
        self._pool = pool_type(state.parameters, state.buffers.shapes, state.device)
        self._offloading = Offloading(state.device, 4 * state.num_elements, warnings)
        # Only the sum of the newest shard alone may be in half precision.
        self._sums: dict[Node, Area] = {}
        self._encoders: dict[int, Encode] = {}
        # The newest shard, until it has been added to the sums.
        self._leaf: tuple[int, Area] | None = None
        self._running: AllReduce | None = None
        self._overlap: Overlap | None = None
        self._backoff = 0
        # The parameters that have ever had a gradient in this process.
        self._used: set[int] = set()
        self._result: Area | None = None
        # The norm of the result, if that is valid.
        self._norm: float | None = None
        self._checksum = VectorChecksum(sum(parameter.numel() for _, parameter in state.parameters), state.device)
        self.digest = ""

    def begin_shard(self, shard: int, plan: Any, current_factor: Callable[[], float] | None) -> Area:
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
        area = self._pool.take_for_shard(is_one_micro_batch=current_factor is not None)
        self._leaf = shard, area
        may_overlap = HAS_GRADIENT_HOOK and not self._backoff and self.group is not None and self.group.size > 1
        may_overlap &= all(other.device == area.device for other in sums.values())
        if plan["overlap"] and current_factor and self._used and may_overlap and not plan.get("audit"):
            node, siblings = self._merge_path(shard)
            term = Term(area, addends=[sums[sibling] for sibling in siblings])
            self._running = self._all_reduce(plan["overlap"], {node: term})
            self._overlap = Overlap(self._running, term, current_factor, self._used)
            area.on_gradient = self._overlap.on_gradient
        return area

    def shard_checksum(self) -> int:
        assert self._leaf is not None
        shard, area = self._leaf
        self._used.update(area.used)
        converted = self._pool.to_float32(area)
        self._leaf = shard, converted
        return _audit_checksum(converted)

    def discard_shard(self) -> None:
        assert self._leaf is not None
        _, area = self._leaf
        self._leaf = None
        self._pool.release(area)
        self.timer.stop()

    def end_shard(self, encode: Encode) -> bytes:
        assert self._leaf is not None
        shard, area = self._leaf
        self._encoders[shard] = encode
        self._used.update(area.used)
        if self._overlap is None:
            self._add_leaf()
        else:
            self._overlap.finish(area.pending_factor)
        self.timer.stop()
        return b""

    def reduce(self, holdings: Sequence[Sequence[Sequence[int]]]) -> list[bytes]:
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
            _, area = self._leaf
            area.settle()
        self._backoff = max(0, self._backoff - 1)
        return [self._encoders[shard]() for start, end in holdings[self.group.rank] for shard in range(start, end)]

    def mean(self) -> tuple[Area, float | None]:
        assert self._result is not None and self._norm is not None, "the step was committed without an all-reduce"
        self._release_sums()
        norm = self._norm
        self._norm = None
        return self._result, norm

    def spare_views(self) -> Sequence[Tensor] | None:
        """Return an unused tensor for each parameter, if there are any. Do not call this during an update."""
        if self._running is None and self._norm is None:
            self._release_result()
        return self._pool.spare_views()

    def cancel(self) -> None:
        """Stop any all-reduce that is in progress, and keep the sums."""
        if (running := self._running) is not None:
            running.group.abort()
            with suppress(GroupError):
                self._worker.join(running.group)
        self._running = self._overlap = None
        self._add_leaf()

    def free(self) -> None:
        """Free all gradients."""
        self.cancel()
        self._release_sums()
        self._release_result()
        self._pool.clear()
        self._worker.reducer = None

    def _all_reduce(self, holdings: Sequence[Sequence[Sequence[int]]], terms: dict[Node, Term]) -> AllReduce:
        """Prepare an all-reduce of ``terms`` and of this rank's other sums."""
        assert self.group is not None
        nodes = [[(start, end) for start, end in pairs] for pairs in holdings]
        terms = {node: Term(area, area.pending_factor) for node, area in self._sums.items()} | terms
        own = [terms[node] for node in nodes[self.group.rank]]
        self._release_result()
        self._result = self._pool.take_for_mean()
        return AllReduce(self.group, self._worker, nodes, own, self._result, self._is_fast, self._checksum)

    def _finish(self, all_reduce: AllReduce) -> bool:
        """Wait for an all-reduce, and read everything that the step needs on the host. Returns whether it is valid."""
        self._running = all_reduce
        values: list[float] = []
        self._reads.add(torch.cat([all_reduce.join(), all_reduce.result.flag]), values.extend)
        self._reads.add(self._checksum.finish(), values.extend)
        self._reads.flush()
        all_reduce.group.check()
        self._running = self._overlap = None
        *norms, flag, low, high = values
        # A norm can overflow although all elements are finite.
        is_finite = math.isfinite(sum(norms)) or all_reduce.result.is_finite()
        self.digest = f"{to_integer([low, high]):016x}" if is_finite else NOT_FINITE
        if flag * self._num_shards > CHANGED_BY_LOOP / 2:
            self._backoff = _OVERLAP_BACKOFF
            self._warnings.warn("overlap", _OVERLAP_WARNING)
        self._norm = None if flag else math.hypot(*norms)
        return not flag

    def _merge_path(self, shard: int) -> tuple[Node, list[Node]]:
        """Return the largest node that a shard completes, and the sums that are added to the shard, in order."""
        node = (shard, shard + 1)
        siblings: list[Node] = []
        while node != (0, self._num_shards):
            parent, sibling = parent_and_sibling(node, self._num_shards)
            if sibling not in self._sums:
                break
            node = parent
            siblings.append(sibling)
        return node, siblings

    def _add_leaf(self) -> None:
        if self._leaf is None:
            return
        shard, area = self._leaf
        self._leaf = None
        area.settle()
        node, siblings = self._merge_path(shard)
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
            _, area = self._leaf
            self._pool.release(area)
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
