"""Notices if the shards of a step train on the same data, as with a loader that was written for torchrun.

See ADR 89.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from itertools import islice
from typing import Any

import torch
from torch import Tensor

from muster._checks.own_data import OwnDataCheck
from muster._checks.repeats import MIN_STREAK, Reading, Repeats
from muster._checks.warnings import Warnings
from muster._data.sources import Source
from muster._data.stream_source import StreamSource
from muster._plan import launch_plan
from muster._results import Results
from muster._scan.digests import IncomparableError, digest
from muster._scan.exclusions import Scope
from muster._scan.graph import SCALARS, Kind, children, kind_of
from muster._scan.schedule import is_due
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

# All ranks observe this many steps after the first one of a process.
_NUM_FOLLOWING_STEPS = 3
# The fields of a stream are compared only in the first batches of an epoch, where opening it again costs little.
_MAX_BATCH_INDEX = 64
_MAX_FIELDS = 8
_MAX_DEPTH = 4

_BY_RANK = "code that divides its data by RANK and WORLD_SIZE, which do not identify a shard"
_DIVIDE = "pass all of the data, or divide a muster.Stream by its arguments `shard` and `shards`"

Shards = list[list[Results]]


class DuplicateCheck:
    """Compares the micro-batches of the shards, or their gradients if the loop reads its data itself.

    Equal shards are right for constant data, for a loss that needs no samples, and for a batch of copies that get their
    own random numbers. Those get a warning. Only data that changes between steps, but not between shards, is refused.

    The ``Results.marks`` of an observed micro-batch are checksums: of its ``batch`` or else its ``gradient``, and of
    the ``fields`` in which its samples differ. ``new`` marks a process's first step, and ``own`` is ``OwnDataCheck``'s.
    """

    def __init__(self, state: State, reads: HostReads, warnings: Warnings, num_shards: int) -> None:
        self._state = state
        self._reads = reads
        self._warnings = warnings
        self._num_shards = num_shards
        # An adapter may know that its shards get copies.
        self._is_expected = TOPIC in warnings.topics
        # The source of the last step, and the last of the steps that are observed in addition to the schedule.
        self._source: Source | None = None
        self._observed_until = -1
        self._num_equal_steps = 0
        # The contents that all shards have shared since they last differed, and the same for each field.
        self._shared_batches: set[tuple[int, ...]] = set()
        self._shared_fields: dict[tuple[int, str], set[tuple[int, ...]]] = {}
        self._have_differed = False
        self._compares_fields = True
        self._repeats = Repeats()

    @contextmanager
    def observing(
        self, step: int, batch: object, source: Source, own_data: OwnDataCheck | None, results: Results
    ) -> Iterator[None]:
        """Enclose a micro-batch, and record its ``Results.marks`` if this step is observed."""
        is_new = source is not self._source
        is_needed = self._num_shards > 1 or (own_data is not None and own_data.has_iterators)
        if not (is_needed and (is_new or self._is_due(step))):
            yield
            return
        if is_new:
            results.marks["new"] = True
        reading = own_data.observing(results, source.has_samples) if own_data else nullcontext()
        with self._recording_contents(batch, source, results), reading:
            yield

    def receive(
        self,
        step: int,
        slices: Shards,
        join: Callable[[Shards], Shards],
        source: Source,
        own_data: OwnDataCheck | None,
        batch_index: int,
    ) -> None:
        """Compare the results of a step. ``join`` turns the slices of replica groups into shards."""
        if source is not self._source:
            self._source = source
            self._shared_fields = {}
            self._compares_fields = True
        is_observed = self._is_due(step)
        num_new = sum("new" in results[0].marks for results in slices)
        if num_new:
            self._observed_until = step + _NUM_FOLLOWING_STEPS
        if not (is_observed or num_new) or self._is_expected:
            return
        used = [results for results in slices if results[0].num_samples]
        if own_data:
            width = len(slices) // len(join(slices))
            own_data.receive((each, _gradient_of(each), number % width) for number, each in enumerate(slices))
        # A process that has joined observes one step on its own.
        if len(used) > 1 and all(results[0].marks for results in used if source.has_samples or not is_observed):
            shards = [results for results in join(slices) if results[0].num_samples]
            # The members of a group may divide the data among themselves, but not among the groups.
            divisions = [used, shards] if 1 < len(shards) < len(used) else [used]
            self._compare_all(next(filter(_are_equal, divisions), None), source.has_samples)
            if isinstance(source, StreamSource) and not launch_plan().adapted_replicas:
                self._compare_pairs(step, used)
                if self._compares_fields and batch_index < _MAX_BATCH_INDEX:
                    self._compare_fields(divisions, source)
        is_suspicious = self._repeats.is_suspicious or (own_data is not None and own_data.is_suspicious)
        if is_suspicious:
            self._observed_until = max(self._observed_until, step + 1)

    def _is_due(self, step: int) -> bool:
        return is_due(step + 1) or step <= self._observed_until

    def _recording_contents(self, batch: object, source: Source, results: Results) -> AbstractContextManager[None]:
        if self._num_shards == 1:
            return nullcontext()
        if not source.has_samples:
            return self._recording_gradient(results)
        try:
            contents = digest(batch, Scope.without())
            fields = islice(_varied_fields("batch", batch, results.num_samples), _MAX_FIELDS)
            results.marks["fields"] = {name: digest(field, Scope.without()) for name, field in fields}
        except IncomparableError:
            # The gradient stands in for a batch that cannot be compared.
            results.marks["fields"] = {}
            return self._recording_gradient(results)
        results.marks["batch"] = contents
        return nullcontext()

    @contextmanager
    def _recording_gradient(self, results: Results) -> Iterator[None]:
        sums: list[Tensor] = []

        def record(gradient: Tensor | None) -> None:
            if gradient is not None:
                values = local(gradient.coalesce().values() if gradient.is_sparse else gradient).detach()
                sums.append(values.sum(dtype=torch.float32).to(self._state.device))
                sums.append(torch.linalg.vector_norm(values, dtype=torch.float32).to(self._state.device))

        def receive(numbers: list[float]) -> None:
            # Gradients of zero say nothing about the data.
            if any(numbers):
                results.marks["gradient"] = digest(numbers, Scope.without())

        with ExitStack() as hooks:
            for _, parameter in self._state.parameters:
                if parameter.requires_grad:
                    hooks.enter_context(parameter.register_hook(record))
            yield
        if sums:
            self._reads.add(torch.stack(sums), receive)

    def _compare_all(self, shards: Shards | None, has_samples: bool) -> None:
        """Record a step in which all of ``shards`` are equal, or with None, one in which they differ."""
        if shards is None:
            self._num_equal_steps = 0
            self._have_differed = True
            self._shared_batches.clear()
            return
        self._num_equal_steps += 1
        if has_samples and not _may_be_copies(shards):
            self._shared_batches.add(_contents_of(shards[0]))
        if self._num_equal_steps < _MIN_EQUAL_STEPS:
            return
        finding = "get the same samples"
        advice = _DIVIDE
        if not has_samples:
            finding = "have the same gradient"
            advice = "choose the samples by the shard number that the inner loop yields"
        cause = _BY_RANK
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

    def _compare_pairs(self, step: int, shards: Shards) -> None:
        """Refuse a stream that gives some shards the same samples, unless they get different gradients from them."""
        readings = [
            Reading((), number, position=hash((step, gradient)), value=hash(_contents_of(results)))
            for number, results in enumerate(shards)
            if (gradient := _gradient_of(results)) and not self._num_equal_steps
        ]
        if self._repeats.add_step(readings).get((), 0) >= MIN_STREAK:
            self._warnings.refuse(
                "equal-shards",
                "some shards of a step get the same samples, so it trains on duplicates; the usual cause is a stream"
                " with fewer files than shards; give each shard of a muster.Stream its own samples",
            )

    def _compare_fields(self, divisions: Sequence[Shards], source: StreamSource) -> None:
        """Refuse a stream whose shards differ only by random augmentation, which leaves the labels equal."""
        # Batches that are equal as a whole have their own check.
        if self._num_equal_steps:
            return
        shared: dict[tuple[int, str], set[tuple[int, ...]]] = {}
        for number, shards in enumerate(divisions):
            for name in shards[0][0].marks["fields"]:
                values = {tuple(results.marks.get("fields", {}).get(name) for results in shard) for shard in shards}
                if len(values) == 1:
                    shared[number, name] = self._shared_fields.get((number, name), set()) | values
        self._shared_fields = shared
        name = next((name for (_, name), values in shared.items() if len(values) >= _MIN_SHARED_BATCHES), None)
        if name is None:
            return
        self._compares_fields = False
        # Sorted labels and deliberate views of one sample look the same.
        if not source.depends_on_shard():
            self._warnings.refuse(
                "equal-shards",
                f"all shards of a step get the same samples in {name}, and their batches differ only by random"
                f" numbers, so it trains on duplicates; the usual cause is {_BY_RANK}; {_DIVIDE}",
            )


def _varied_fields(name: str, value: Any, num_samples: int, depth: int = 0) -> Iterator[tuple[str, object]]:
    """Yield the parts of a collated batch that have a row for each sample, unless all rows are equal."""
    if kind_of(value) is Kind.ARRAY:
        is_dense = not isinstance(value, Tensor) or (value.layout == torch.strided and not value.is_nested)
        if is_dense and value.shape[:1] == (num_samples,) and bool((value != value[:1]).any()):
            yield name, value
    elif type(value) is list and len(value) == num_samples and SCALARS.issuperset(map(type, value)):
        if len(set(value)) > 1:
            yield name, value
    elif depth < _MAX_DEPTH and (isinstance(value, Mapping) or kind_of(value) is not Kind.SKIPPED):
        for path, part in children(name, dict(value) if isinstance(value, Mapping) else value):
            yield from _varied_fields(path, part, num_samples, depth + 1)


def _contents_of(shard: Sequence[Results]) -> tuple[int, ...]:
    return tuple(results.marks[key] for results in shard for key in ("batch", "gradient") if key in results.marks)


def _gradient_of(shard: Sequence[Results]) -> int:
    """Return a checksum of a shard's gradient, or 0 if that is zero or unknown."""
    numbers = [results.marks["gradient"] for results in shard if "gradient" in results.marks]
    numbers = numbers or [norm for _, norm in sorted(shard[-1].norms.items())]
    return hash(tuple(numbers)) if any(numbers) else 0


def _are_equal(shards: Shards) -> bool:
    contents = set(map(_contents_of, shards))
    return _have_equal_norms(shards) if contents == {()} else len(contents) == 1


def _may_be_copies(shards: Shards) -> bool:
    """Return whether equal shards may hold copies of one sample, such as a prompt, that give different gradients."""
    return not any(results.marks.get("fields") for results in shards[0]) and not _have_equal_norms(shards)


def _have_equal_norms(shards: Shards) -> bool:
    """Compare the norms that each member of a replica group has measured. FSDP bypasses the parameters' hooks."""
    by_member: dict[int, list[float]] = defaultdict(list)
    for shard in shards:
        for position, norm in shard[-1].norms.items():
            by_member[position].append(norm)
    measured = [norms for norms in by_member.values() if any(norms)]
    return bool(measured) and all(len(norms) > 1 and len(set(norms)) == 1 for norms in measured)
