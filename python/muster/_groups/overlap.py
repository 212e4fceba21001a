"""Gives the all-reduce between replica groups the gradients of a member's last backward pass as they arrive.

As soon as FSDP has reduced a gradient within the group, it is added to a copy of the member's earlier sums. The mean
then replaces that copy. The sums themselves stay intact, in case the all-reduce must be repeated.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

import torch
from torch import Tensor

from muster._groups.buckets import TensorList
from muster._reduction.all_reduce import AllReduce, Term
from muster._reduction.device_overlap import EarlyBuckets
from muster._reduction.gradient_area import NamedParameters
from muster._tensors.dtensor import is_dtensor, local

# The time for which the backward pass waits for other groups. It must stay well below FSDP's own time limit, or a dead
# link between groups would also break each group.
_CALL_TIMEOUT_S = 10.0


class GradientArrivals:
    """Learns how often each gradient arrives in a micro-batch, which may accumulate several backward passes."""

    def __init__(self) -> None:
        # The most arrivals of each parameter's gradient in any micro-batch so far.
        self._most: Counter[int] = Counter()

    @property
    def has_observed(self) -> bool:
        return bool(self._most)

    @contextmanager
    def watching(self, named: NamedParameters, on_last: Callable[[int, Tensor], None] | None = None) -> Iterator[None]:
        """Return a context for a micro-batch. ``on_last`` gets a parameter whose gradient is probably final."""
        counts: Counter[int] = Counter()

        def on_gradient(index: int, parameter: Tensor) -> None:
            if parameter.grad is None or not _is_complete(parameter.grad, parameter):
                return
            counts[index] += 1
            if on_last and counts[index] == max(1, self._most[index]):
                on_last(index, parameter)

        with ExitStack() as hooks:
            for index, (_, parameter) in enumerate(named):
                if parameter.requires_grad:
                    hooks.enter_context(parameter.register_post_accumulate_grad_hook(partial(on_gradient, index)))
            yield
        self._most |= counts


class GroupOverlap:
    """Fills in the vector of ``term``, which is the last shard plus ``siblings``, and is also the result."""

    def __init__(
        self,
        all_reduce: AllReduce,
        term: Term,
        siblings: Sequence[list[Tensor] | None],
        named: NamedParameters,
        used: Collection[int],
    ) -> None:
        """``used`` has the parameters that have had a gradient before."""
        assert isinstance(term.vector, TensorList)
        self._all_reduce = all_reduce
        self._copy = term.vector
        self._siblings = siblings
        self._named = named
        self._expected = {index for index in used if named[index][1].requires_grad}
        self._is_stalled = False
        self._stream: torch.cuda.Stream | None = None
        self.early = EarlyBuckets(all_reduce, term, self._copy.sizes, self._expected)

    @contextmanager
    def watching(
        self, arrivals: GradientArrivals, totals: Mapping[int, Tensor], current_factor: Callable[[], float]
    ) -> Iterator[None]:
        """Return a context for the last micro-batch. ``totals`` has the gradients of the shard's earlier ones."""
        for index in range(len(self._named)):
            if index not in self._expected:
                self._prepare(index, totals.get(index), gradient=None, factor=0)
        with arrivals.watching(self._named, partial(self._on_gradient, totals, current_factor)):
            yield
        self._follow_stream()

    def _on_gradient(
        self, totals: Mapping[int, Tensor], current_factor: Callable[[], float], index: int, parameter: Tensor
    ) -> None:
        if self._is_stalled:
            return
        if index in self._expected:
            values = local(parameter.grad).detach()
            factor = current_factor()
            # A member whose micro-batch has no weight must still send its buckets when the others do.
            self._prepare(index, totals.get(index), torch.zeros_like(values) if factor == 0 else values, factor)
        self.early.on_gradient(index)
        if self._copy.device.type == "cuda":
            # NCCL needs one order for the calls to all communicators, and FSDP makes its own from this thread.
            self._is_stalled = not self._all_reduce.wait_for_calls(_CALL_TIMEOUT_S)

    def _prepare(self, index: int, total: Tensor | None, gradient: Tensor | None, factor: float) -> None:
        """Compute one tensor of the sum, with the operations that ``Accumulator`` and ``PartialSums`` will use."""
        self._follow_stream()
        values = self._copy.tensors[index]
        if total is not None:
            values.copy_(total)
            if gradient is not None:
                values.add_(gradient.float().contiguous(), alpha=factor)
        elif gradient is None:
            values.zero_()
        else:
            values.copy_(gradient)
            if factor != 1:
                values.mul_(factor)
        for tensors in self._siblings:
            if tensors:
                torch.add(tensors[index], values, out=values)
            else:
                values.add_(0.0)

    def _follow_stream(self) -> None:
        """Order the current stream after the earlier tensors. FSDP calls its hooks on streams of its own."""
        if self._copy.device.type == "cuda":
            stream = torch.cuda.current_stream(self._copy.device)
            if self._stream is not None and self._stream != stream:
                stream.wait_stream(self._stream)
            self._stream = stream


def _is_complete(gradient: Tensor, parameter: Tensor) -> bool:
    """Return whether a gradient needs no further collective."""
    if is_dtensor(gradient) and is_dtensor(parameter):
        return gradient.placements == parameter.placements and type(local(gradient)) is Tensor
    return type(gradient) is Tensor and not gradient.is_sparse
