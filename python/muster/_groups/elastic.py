"""Computes an elastic group's gradients, which do not depend on the number of its members.

Each member computes a whole shard. In place of FSDP's reduce-scatter, the members exchange the parts of their
gradients, and each adds those that it receives in the order of the fixed tree.
"""

import math
from collections.abc import Generator, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import cached_property, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from muster._checks.warnings import Warnings
from muster._data.sources import MicroBatch
from muster._groups.accumulator import Accumulator
from muster._groups.elastic_support import (
    UnavailableGradient,
    UpdateGuard,
    gradient_refusal,
    refusal,
    refusing_all_reduce,
)
from muster._groups.members import Members
from muster._groups.state import GroupState
from muster._groups.step import GroupStep
from muster._host.tree import Node, children
from muster._internals import pytorch
from muster._reduction.counters import Counters
from muster._reduction.schedule import plan_additions
from muster._results import Results
from muster._tensors.dtensor import local
from muster._types import Batch


class ElasticAccumulator(Accumulator):
    """Computes up to one shard per member at a time. It also implements FSDP's ``ReduceScatter`` interface."""

    has_shard_gradients = False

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
        if counters.length:
            raise refusal("counters", "collect the values with step.add, and update the buffers after the inner loop")
        super().__init__(state, members, num_shards, warnings, counters, is_summed=is_summed)
        self.buffers.unsupported_by = "--elastic-group"
        self.num_slices = num_shards
        self._backward: _BackwardPass | None = None
        for module in state.fsdp.modules:
            module.set_custom_reduce_scatter(self)  # type: ignore[arg-type]
            module.set_gradient_divide_factor(1.0)
            module.set_force_sum_reduction_for_comms(True)
        for index, (name, parameter) in enumerate(state.parameters):
            # A frozen parameter accepts no hooks, but may be trained later.
            requires_grad = parameter.requires_grad
            parameter.requires_grad = True
            parameter.register_hook(partial(self._before_direct_gradient, name))
            parameter.register_post_accumulate_grad_hook(partial(self._after_reduce_scatter, index))
            parameter.requires_grad = requires_grad

    def compute(self, shards: Sequence[int], step: GroupStep) -> Iterator[Batch]:
        before = self._state.buffers.snapshot()
        for start in range(0, len(shards), self._members.size):
            yield from self._compute_together(shards[start : start + self._members.size], step)
        self.buffers.take(before)

    def own_slices(self, shards: Sequence[int]) -> list[int]:
        return list(shards[self._members.position :: self._members.size])

    def updating(self) -> AbstractContextManager[Any]:
        return UpdateGuard()

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return a buffer for a reduce-scatter. FSDP calls this even in a group of one."""
        if self._backward is None:
            raise refusal("a backward pass through the model outside the inner loop", "move it into the inner loop")
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, op: Any, async_op: bool = False
    ) -> None:
        """Exchange a module's gradients. FSDP makes ``.grad`` from the output, which is discarded unread."""
        assert self._backward is not None
        self._backward.exchange(input_tensor, group)

    def _after_reduce_scatter(self, index: int, parameter: Tensor) -> None:
        if self._backward is not None:
            self._backward.collect(index, parameter)

    def _before_direct_gradient(self, name: str, gradient: Tensor) -> None:
        """Refuse a gradient that bypasses FSDP, which never calls this hook."""
        if self._backward is not None:
            raise refusal(f"a loss that uses {name} outside the model's forward pass", "compute that term in forward()")

    def _compute_together(self, shards: Sequence[int], step: GroupStep) -> Iterator[Batch]:
        """Compute each of ``shards`` on the member at its index. Members without work repeat that of another."""
        position = self._members.position
        data = step.read(shards[position]) if position < len(shards) else None
        own = data.micro_batches if data else []
        counts = self._members.gather("the inner loop", len(own))
        if not any(counts):
            if data:
                self._record_empty(step, shards[position], data)
            for leaf in _leaves(shards):
                self._add(leaf, None)
            return
        longest = shards[counts.index(max(counts))]
        # A shard's micro-batches must be added up before the shard is added to another.
        nodes = _leaves(shards) if max(counts) > 1 or self.is_audited else _largest_subtrees(self.sums.root, shards)
        totals = _Totals(self._state, shards, nodes)
        all_results = []
        own_sums = []
        unused = set(range(len(self._state.parameters)))
        for number in range(max(counts)):
            backward = _BackwardPass(self._members, step, totals)
            if number < len(own):
                all_results.append((yield from self._run_pass(backward, (shards[position], number), own[number])))
                own_sums += backward.own_sums
                unused -= backward.gradients.keys()
            else:
                yield from self._run_pass(backward, (longest, number), step.slices.example(longest), is_filler=True)
        if data:
            step.record(shards[position], data, all_results, own_sums, sorted(unused))
        for node, tensors in totals.by_node.items():
            self._add(node, tensors)

    def _run_pass(
        self, backward: "_BackwardPass", key: tuple[int, int], batch: MicroBatch, is_filler: bool = False
    ) -> Generator[Batch, None, Results]:
        self._backward = backward
        with refusing_all_reduce():
            results = yield from backward.step.micro_batch(*key, batch, is_filler)
        self._backward = None
        self._state.fsdp.require_reduced_gradients()
        backward.finish(self._state.parameters)
        return results


class _Totals:
    """This member's part of the gradient of each tree node in ``nodes``, which together cover ``shards``."""

    def __init__(self, state: GroupState, shards: Sequence[int], nodes: list[Node]) -> None:
        self._shards = shards
        self._additions = plan_additions(_leaves(shards), nodes)
        zeros = partial(torch.zeros, dtype=torch.float32, device=state.device)
        self.by_node = {node: [zeros(shape) for shape in state.local_shapes] for node in nodes}

    def add(self, index: int, rows: Tensor) -> None:
        """Add gradients of a parameter, given as one row per shard. The rows are overwritten."""
        for left, right in self._additions:
            rows[left].add_(rows[right])
        for (start, _), tensors in self.by_node.items():
            total = tensors[index].view(-1)
            # The rest of the row is FSDP's padding.
            total.add_(rows[self._shards.index(start), : len(total)].to(total.device))


class _BackwardPass:
    """The gradients of one micro-batch on each member."""

    def __init__(self, members: Members, step: GroupStep, totals: _Totals) -> None:
        self._members = members
        self.step = step
        self._totals = totals
        # The received gradients that have yet to be collected, with one row per member.
        self._received = torch.empty(0)
        self._factors: Tensor | None = None
        # Each `.grad`, by the parameter's index, in the order of their arrival.
        self.gradients: dict[int, Tensor] = {}
        # Sums of this member's own gradients, which trace a non-finite value to its shard.
        self.own_sums: list[Tensor] = []

    def exchange(self, gradients: Tensor, group: dist.ProcessGroup) -> None:
        """Send each member its part of a module's gradients."""
        self._received = torch.empty_like(gradients).view(self._members.size, -1)
        dist.all_to_all_single(self._received.view(-1), self._outgoing(gradients), group=group)

    def collect(self, index: int, parameter: Tensor) -> None:
        """Add up the next parameter's gradients. FSDP calls this in the order, and on the stream, of the exchange."""
        if index in self.gradients:
            raise gradient_refusal()
        size = self._members.size
        gradient = parameter.grad
        assert gradient is not None
        if size == 1:
            # FSDP skips the reduce-scatter.
            self._received = self._outgoing(local(gradient).reshape(1, -1))
        pytorch.local_tensor.set(gradient, UnavailableGradient(local(gradient)))
        self.gradients[index] = gradient
        length = math.ceil(len(parameter) / size) * parameter.shape[1:].numel()
        rows = self._received[:, :length]
        self._received = self._received[:, length:]
        if self._factors is None:
            factors = [[weight / self.step._unit_weight()] for weight in self._weights]
            self._factors = torch.tensor(factors, dtype=torch.float32, device=rows.device)
        # In a group of one, FSDP has made the first conversion.
        self._totals.add(index, rows.to(parameter.dtype).float().mul_(self._factors))

    def finish(self, parameters: Sequence[tuple[str, Tensor]]) -> None:
        """Clear each ``.grad``, and raise an error if the totals are not what the program has asked for."""
        if not self.gradients:
            raise refusal(
                "a micro-batch without a backward pass", "to leave one out, call step.weigh(0) and backward()"
            )
        if self.step.weight != self._weights[self._members.position]:
            raise refusal("step.weigh after backward()", "call it before backward()")
        for index, (_, parameter) in enumerate(parameters):
            gradient = parameter.grad
            parameter.grad = None
            if self.gradients.get(index) is not gradient:
                raise gradient_refusal()
        first, *others = self._members.gather("the end of a micro-batch", list(self.gradients))
        if any(order != first for order in others):
            raise refusal(
                "micro-batches that use different parameters",
                "run the same modules for each, and call set_reduce_scatter_unused_params(True) on those with branches",
            )

    @cached_property
    def _weights(self) -> list[float]:
        """The weight of each member's micro-batch when its first gradient was ready."""
        return self._members.gather("backward()", self.step.weight)

    def _outgoing(self, gradients: Tensor) -> Tensor:
        if self._weights[self._members.position] == 0:
            # A factor of 0 would not remove NaN.
            gradients.zero_()
        self.own_sums.append(gradients.sum(dtype=torch.float32))
        return gradients


def _leaves(shards: Sequence[int]) -> list[Node]:
    return [(shard, shard + 1) for shard in shards]


def _largest_subtrees(node: Node, shards: Sequence[int]) -> list[Node]:
    """Return the fewest subtrees of ``node`` that cover its part of ``shards``."""
    is_included = [shard in shards for shard in range(*node)]
    if all(is_included):
        return [node]
    if not any(is_included):
        return []
    return [subtree for child in children(node) for subtree in _largest_subtrees(child, shards)]
