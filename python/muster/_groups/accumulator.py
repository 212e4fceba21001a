"""Maps the shards of a group to this member's micro-batches, and adds their gradients to its partial sums."""

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from muster._checks.warnings import Warnings
from muster._data.sources import MicroBatch, ShardData
from muster._groups.buffers import BufferChanges
from muster._groups.checksum import PartChecksum
from muster._groups.column import Column
from muster._groups.ddp import DdpWrappers
from muster._groups.loss_scaling import LossScaler
from muster._groups.members import Members
from muster._groups.state import GroupState
from muster._groups.sums import PartialSums
from muster._host.tree import Node
from muster._reduction.counters import Counters
from muster._results import Results
from muster._tensors.checksum import to_integer
from muster._tensors.dtensor import is_dtensor, local
from muster._types import Batch

if TYPE_CHECKING:
    from muster._groups.step import GroupStep


class Accumulator:
    """Computes one shard at a time, with one slice of it for each coordinate of the data mesh."""

    # Whether `GroupStep.record` gets this member's part of each gradient, and not just sums that reveal NaN.
    has_shard_gradients = True

    def __init__(
        self,
        state: GroupState,
        members: Members,
        num_shards: int,
        warnings: Warnings,
        counters: Counters,
        *,
        is_summed: bool,
    ) -> None:
        self._state = state
        self._members = members
        self.num_slices = num_shards * members.data_size
        self._counters = counters
        self.sums = PartialSums(
            num_shards, state.local_shapes, state.device, is_averaged=not is_summed, num_counters=counters.length
        )
        self.buffers = BufferChanges(state, num_shards, warnings, counters)
        self.wrappers = DdpWrappers(state, warnings)
        # In a sum, a weight of 0 or 1 applies as it is.
        self.scaler = LossScaler((lambda _: [1.0]) if is_summed else partial(members.gather_over_data, "backward()"))
        # Whether the members' weights can differ. If not, the gradients are scaled after the backward pass.
        self.scales_losses = members.data_size > 1
        # Whether the step is audited, and whether the current shards are computed only for their checksums.
        self.is_audited = self.is_recomputing = False
        # Takes the numbers of shards and of sums so far, and returns whether the sums must leave the device.
        self.needs_offloading: Callable[[int, int], bool] = lambda num_shards, num_sums: False
        self.checksums: list[tuple[int, int]] = []
        # The backend sets this. It may get the last shard's gradients as soon as they exist.
        self.column: Column | None = None
        # The parameters that have ever had a gradient in this process.
        self._used: set[int] = set()

    def compute(self, shards: Sequence[int], step: "GroupStep") -> Iterator[Batch]:
        """Yield this member's micro-batches of ``shards``."""
        before = self._state.buffers.snapshot()
        if not shards:
            self._end_shards()
        for shard in shards:
            if self.needs_offloading(len(self.sums.shards), len(self.sums.by_node)):
                self.sums.offload()
            yield from self._compute_shard(shard, step, before, is_last=shard == shards[-1])
            if shard == shards[-1]:
                # The comparison of the buffers waits for the GPU, so it must follow this.
                self._end_shards()
            changes = self.buffers.take(before)
            if not self.is_recomputing:
                self.buffers.by_shard[shard] = changes

    def own_slices(self, shards: Sequence[int]) -> list[int]:
        """Return the slices that this member reads if its group computes ``shards``."""
        return [shard * self._members.data_size + self._members.coordinate for shard in shards]

    def updating(self) -> AbstractContextManager[None]:
        """Return a context for the code between the inner loop and the end of the step."""
        return nullcontext()

    def _end_shards(self) -> None:
        if self.column and not self.is_audited:
            self.column.end_shards()

    def _compute_shard(self, shard: int, step: "GroupStep", before: Sequence[Tensor], is_last: bool) -> Iterator[Batch]:
        members = self._members
        first = shard * members.data_size
        own = first + members.coordinate
        data = step.read(own)
        counts = self._gather_counts(len(data.micro_batches))
        longest = max(counts)
        if not longest:
            self._record_empty(step, own, data)
            self._add((shard, shard + 1), None)
            return
        totals: dict[int, Tensor] = {}
        all_results = []
        for number in range(longest):
            is_filler = number >= len(data.micro_batches)
            batch = step.slices.example(first + counts.index(longest)) if is_filler else data.micro_batches[number]
            overlapping: AbstractContextManager[None] = nullcontext()
            if self.column and is_last and number + 1 == longest and not self.is_audited:
                current_factor = partial(self._current_factor, step)
                overlapping = self.column.overlapping(shard, self._used, totals, current_factor)
            with overlapping, self.wrappers.micro_batch():
                results, weight = yield from self._run(step, (own, number), batch, is_filler)
            self._take_gradients(totals, factor=weight / step._unit_weight())
            all_results.append(results)
        self._used.update(totals)
        unused = [index for index in range(len(self._state.parameters)) if index not in totals]
        for index in unused:
            totals[index] = torch.zeros(self._state.local_shapes[index], dtype=torch.float32, device=self._state.device)
        tensors = [totals[index] for index in range(len(totals))]
        step.record(own, data, all_results, tensors, unused)
        if self._counters.length:
            tensors.append(self._counters.take(before, self._state.device))
        self._add((shard, shard + 1), tensors)

    def _current_factor(self, step: "GroupStep") -> float:
        """Return the factor of the current micro-batch's gradient, if its weight does not change any more."""
        return (self.scaler.remaining_weight() if self.scales_losses else step.weight) / step._unit_weight()

    def _record_empty(self, step: "GroupStep", number: int, data: ShardData) -> None:
        step.record(number, data, results=[], gradients=[], unused=list(range(len(self._state.parameters))))

    def _add(self, node: Node, tensors: list[Tensor] | None) -> None:
        """Take the gradient of a node, which is a single shard in an audited step. None stands for zeros."""
        if self.is_audited:
            checksum = 0 if tensors is None else to_integer(self._checksum(tensors).tolist())
            self.checksums.append((node[0], checksum))
        if not self.is_recomputing:
            self.sums.add(node, tensors)

    @cached_property
    def _checksum(self) -> PartChecksum:
        return PartChecksum(self._state, is_audit=True)

    def _gather_counts(self, own: int) -> list[int]:
        """Return the number of each coordinate's micro-batches."""
        if self._members.data_size == 1:
            return [own]
        by_position = self._members.gather("the inner loop", own)
        return [by_position[position] for position in self._members.data_positions]

    def _run(
        self, step: "GroupStep", key: tuple[int, int], batch: MicroBatch, is_filler: bool
    ) -> Generator[Batch, None, tuple[Results, float]]:
        """Run a micro-batch. Returns its results, and the part of its weight that the gradients still lack."""
        if not self.scales_losses:
            assert not is_filler, "a micro-batch with weight 0 needs loss scaling"
            results = yield from step.micro_batch(*key, batch)
            return results, results.weight
        self.scaler.begin(lambda: step.weight)
        results = yield from step.micro_batch(*key, batch, is_filler)
        has_gradients = any(parameter.grad is not None for _, parameter in self._state.parameters)
        return results, self.scaler.end(has_gradients)

    def _take_gradients(self, totals: dict[int, Tensor], factor: float) -> None:
        """Move each ``.grad``, times ``factor``, to ``totals``."""
        self._state.fsdp.require_reduced_gradients()
        for index, (name, parameter) in enumerate(self._state.parameters):
            if parameter.grad is None:
                continue
            if parameter.grad.is_sparse:
                raise TypeError(
                    f"{name} has a sparse gradient, which a replica group does not support; create its layer with"
                    " sparse=False"
                )
            gradient = _take_gradient(parameter)
            if factor == 0:
                gradient.zero_()
            if index in totals:
                totals[index].add_(gradient, alpha=factor)
            else:
                totals[index] = gradient if factor == 1 else gradient.mul_(factor)


def _take_gradient(parameter: Tensor) -> Tensor:
    gradient = parameter.grad
    assert gradient is not None
    parameter.grad = None
    if not is_dtensor(gradient):
        # The program may have assigned a tensor that it uses again.
        return gradient.detach().to(torch.float32, memory_format=torch.contiguous_format, copy=True)
    assert is_dtensor(parameter)
    if gradient.placements != parameter.placements:
        # The gradient of a replicated parameter can be a partial sum.
        gradient = gradient.redistribute(placements=parameter.placements)
    values: Any = local(gradient)
    if hasattr(values, "wait"):
        # The result of an asynchronous collective is a wrapper.
        values = values.wait()
    return values.float().contiguous()
