"""Notices if all shards of a step train on the same data, as with a loader that was written for torchrun."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor

from muster._checks.warnings import Warnings
from muster._plan import launch_plan
from muster._results import Results
from muster._scan.digests import IncomparableError, digest
from muster._scan.exclusions import Scope
from muster._state.state import State
from muster._tensors.dtensor import local
from muster._tensors.host_reads import HostReads

TOPIC = "duplicates"

# Small shards can be equal once by chance, or because the last batch of an epoch was padded.
_MIN_EQUAL_STEPS = 2
# The numbers of different batches that all shards must have shared before a refusal. The second applies once they have
# differed, because samples with few possible values then coincide by chance.
_MIN_SHARED_BATCHES = 4
_MIN_LATER_SHARED_BATCHES = 8


class DuplicateCheck:
    """Compares the micro-batches of the shards, or their gradients if the loop reads its data itself.

    Equal shards are right for constant data, for a loss that needs no samples, and for a batch of copies that get their
    own random numbers. Those get a warning. Only data that changes between steps, but not between shards, is refused.
    """

    def __init__(self, state: State, reads: HostReads, warnings: Warnings) -> None:
        self._state = state
        self._reads = reads
        self._warnings = warnings
        self._num_equal_steps = 0
        # An adapter may know that its shards get copies.
        self._is_expected = TOPIC in warnings.topics
        # The contents that all shards have shared since they last differed.
        self._shared_batches: set[tuple[int, ...]] = set()
        self._have_differed = False

    @contextmanager
    def observing(self, batch: object, has_samples: bool, results: Results) -> Iterator[None]:
        """Enclose a micro-batch, and record its ``Results.contents``."""
        if has_samples:
            try:
                results.contents = digest(batch, Scope.without())
                results.has_varied_samples = _has_varied_samples(batch, results.num_samples)
            except IncomparableError:
                # The gradient stands in for a batch that cannot be compared.
                has_samples = False
        if has_samples:
            yield
            return
        sums: list[Tensor] = []

        def record(gradient: Tensor | None) -> None:
            if gradient is not None:
                values = local(gradient.coalesce().values() if gradient.is_sparse else gradient).detach()
                sums.append(values.sum(dtype=torch.float32).to(self._state.device))
                sums.append(torch.linalg.vector_norm(values, dtype=torch.float32).to(self._state.device))

        def receive(numbers: list[float]) -> None:
            # Gradients of zero say nothing about the data.
            if any(numbers):
                results.contents = digest(numbers, Scope.without())

        with ExitStack() as hooks:
            for _, parameter in self._state.parameters:
                if parameter.requires_grad:
                    hooks.enter_context(parameter.register_hook(record))
            yield
        if sums:
            self._reads.add(torch.stack(sums), receive)

    def receive(self, shards: Sequence[Sequence[Results]], has_samples: bool) -> None:
        """Compare the results of an observed step."""
        shards = [shard for shard in shards if shard[0].num_samples]
        if len(shards) < 2 or self._is_expected:
            return
        contents = {tuple(results.contents for results in shard if results.contents) for shard in shards}
        are_equal = _have_equal_norms(shards) if contents == {()} else len(contents) == 1
        self._num_equal_steps = self._num_equal_steps + 1 if are_equal else 0
        if not are_equal:
            self._have_differed = True
            self._shared_batches.clear()
        elif has_samples and not _may_be_copies(shards):
            self._shared_batches |= contents
        if self._num_equal_steps < _MIN_EQUAL_STEPS:
            return
        if has_samples:
            finding = "get the same samples"
            advice = "pass all of the data, or divide a muster.Stream by its arguments `shard` and `shards`"
        else:
            finding = "have the same gradient"
            advice = "choose the samples by the shard number that the inner loop yields"
        cause = "code that divides its data by RANK and WORLD_SIZE, which do not identify a shard"
        num_needed = _MIN_LATER_SHARED_BATCHES if self._have_differed else _MIN_SHARED_BATCHES
        is_certain = len(self._shared_batches) >= num_needed
        if launch_plan().adapted_replicas:
            # Each process of the stock command may read the same samples too. `divided_data` finds a division by rank.
            is_certain = False
            cause = "a dataset that ignores its index, or that is divided by rank"
            advice = "return the sample with the given index, or use --shards 1"
        message = (
            f"all {len(shards)} shards of a step {finding}, so it trains on duplicates; the usual cause is {cause};"
            f" {advice}"
        )
        if is_certain:
            self._warnings.refuse("equal-shards", message)
        else:
            self._warnings.warn(TOPIC, message, kind="unknowable")


def _has_varied_samples(batch: object, num_samples: int) -> bool:
    """Return whether a tensor of a collated batch has rows that differ."""
    if isinstance(batch, Tensor):
        has_rows = batch.layout == torch.strided and not batch.is_nested and batch.shape[:1] == (num_samples,)
        return has_rows and bool((batch != batch[:1]).any())
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    return isinstance(batch, list | tuple) and any(_has_varied_samples(part, num_samples) for part in batch)


def _may_be_copies(shards: Sequence[Sequence[Results]]) -> bool:
    """Return whether equal shards may hold copies of one sample, such as a prompt, that give different gradients."""
    return not any(results.has_varied_samples for results in shards[0]) and not _have_equal_norms(shards)


def _have_equal_norms(shards: Sequence[Sequence[Results]]) -> bool:
    """Compare the norms that each member of a replica group has measured. FSDP bypasses the parameters' hooks."""
    by_member: dict[int, list[float]] = defaultdict(list)
    for shard in shards:
        for position, norm in shard[-1].norms.items():
            by_member[position].append(norm)
    measured = [norms for norms in by_member.values() if any(norms)]
    return bool(measured) and all(len(norms) > 1 and len(set(norms)) == 1 for norms in measured)
