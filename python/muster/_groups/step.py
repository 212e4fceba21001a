"""The inner loop of a member of a replica group."""

import math
from collections.abc import Generator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from muster._data.sources import MicroBatch, ShardData
from muster._groups.accumulator import Accumulator
from muster._groups.agreement import require_equal_own_states
from muster._groups.checksum import PartChecksum
from muster._groups.gathers import watching_gathers
from muster._groups.gradients import GroupGradients
from muster._groups.members import Members
from muster._groups.results import Mean, SliceReport
from muster._groups.slices import Slices
from muster._groups.state import GroupState
from muster._host.rank import Endpoint
from muster._internals import operators, pytorch
from muster._loop.actions import Compute, Update
from muster._loop.context import RunContext
from muster._loop.step import MAX_EXCHANGED_BYTES, NextAction, Step
from muster._reduction.gradients import NotFinite
from muster._replay.session import REPLAY
from muster._results import Results
from muster._tensors.checksum import to_integer
from muster._tensors.dtensor import whole
from muster._types import Batch


class GroupStep(Step):
    """A step in a replica group. Its ``shard`` and ``num_shards`` count slices."""

    _gradients_type = GroupGradients
    _gradients: GroupGradients

    def __init__(
        self,
        context: RunContext,
        host: Endpoint,
        next_action: NextAction,
        state: GroupState,
        members: Members,
        accumulator: Accumulator,
        slices_by_phase: Sequence[Slices],
    ) -> None:
        super().__init__(context, host, next_action)
        self._state = state
        self._members = members
        self._accumulator = accumulator
        self._slices_by_phase = slices_by_phase
        self._is_filler = False
        # The first micro-batch shows whether the program gathers from other members. A trainer has its own checks.
        self._watches_gathers = members.data_size > 1 and not context.hooks.has_equal_weights
        # The number of the slice's samples up to the end of the current micro-batch.
        self._num_computed_samples = 0
        self._unreported: list[tuple[int, bytes, list[Results]]] = []
        # The weight of the current or last micro-batch.
        self.weight = 0.0
        self.reports: list[SliceReport] = []
        self.mean: Mean | None = None
        self.update_context = ExitStack()
        # The context that decides how the next update's collectives sum.
        self.reduction_mode: AbstractContextManager[object] = nullcontext()
        self._checksum = PartChecksum(state, is_audit=False)
        # The fields of the update's report that identify its gradient and its samples.
        self.digests: dict[str, Any] = {}

    @property
    def slices(self) -> Slices:
        """The data of the current phase."""
        return self._slices_by_phase[self._context.schedule.number]

    def weigh(self, weight: float | Tensor) -> None:
        super().weigh(weight)
        if not self._is_filler:
            self.weight = self._current_results("step.weigh").weight
        self._accumulator.scaler.check_weight()

    def read(self, number: int) -> ShardData:
        """Read a slice of this step's batch."""
        data = self.slices.read(number)
        if self._context.probe:
            self._context.probe.record_read()
        return data

    def micro_batch(
        self, slice_number: int, number: int, micro_batch: MicroBatch, is_filler: bool = False
    ) -> Generator[Batch, None, Results]:
        """Yield one micro-batch. A filler only takes part in the other members' collectives, and has no results."""
        context = self._context
        versions = self._versions()
        batch, num_samples = micro_batch
        context.seed(slice_number, number)
        self._shard = slice_number
        self._num_earlier_samples = self._num_computed_samples if number else 0
        self._num_computed_samples = self._num_earlier_samples + num_samples
        self._is_filler = is_filler
        self.weight = 0 if is_filler else self._default_weight(num_samples)
        self._results = results = Results(self.weight, checksum=self._state.checksum, num_samples=num_samples)
        batch_size = self._batch_position.batch_size or num_samples * self.num_shards
        self._monitor.begin_micro_batch(context.step, num_samples, batch_size)
        probe = None if is_filler else context.probe
        probing = probe.micro_batch(slice_number, number, batch, num_samples) if probe else nullcontext()
        watching = (
            watching_gathers(self._members.data_size, self._on_gather) if self._watches_gathers else nullcontext()
        )
        self._watches_gathers = False
        with probing, watching, self._observing(batch, results):
            if REPLAY and not is_filler:
                peers = self._members.data_positions
                REPLAY.begin_micro_batch(context.step, slice_number, self.num_shards, self.slices.rows, peers)
            yield batch
        self._results = None
        self._require_unchanged(versions)
        # A pipeline schedule divides the gradients by its number of chunks.
        if not self._state.has_stages:
            self._monitor.check_gradients()
        self._monitor.end_micro_batch(results)
        return Results(weight=0, checksum=results.checksum, stop=results.stop) if is_filler else results

    def record(
        self, number: int, data: ShardData, results: list[Results], gradients: Sequence[Tensor], unused: list[int]
    ) -> None:
        """Complete the results of a slice. ``unused`` has the indices of the parameters without a gradient."""
        if self._accumulator.is_recomputing:
            return
        context = self._context
        results = results or [Results(weight=0, checksum=self._state.checksum)]
        last = results[-1]
        last.report = data.report
        last.unsaved = self._unsaved.findings.unsent
        last.without_gradient = unused
        last.frozen = [index for index, (_, value) in enumerate(self._state.parameters) if not value.requires_grad]
        assert context.identity is not None
        last.experiment = context.identity.announcement(context.step, number)

        def check(norms: list[float]) -> None:
            last.not_finite = "" if all(map(math.isfinite, norms)) else "?"
            if self._accumulator.has_shard_gradients:
                parts = self._state.layout.parts
                named = zip(self._state.parameters, norms, strict=True)
                owned = [norm for (name, _), norm in named if parts[name].is_owned]
                last.norms[self._members.position] = math.hypot(*owned)

        if gradients:
            context.reads.add(torch.stack(operators.norm_of_each(list(gradients))), check)
        elif self._state.parameters:
            # An empty shard has a gradient of zeros.
            check([0.0] * len(self._state.parameters))
        self._unreported.append((number, data.digest, results))

    def forget_shards(self) -> None:
        """Release the gradients and the results of the shards that this member has computed."""
        self._accumulator.sums.clear()
        self._accumulator.checksums.clear()
        self._accumulator.buffers.by_shard.clear()
        self.reports = []

    def _inner_loop(self) -> Iterator[Batch]:
        if self._gradients.are_parameters_modified():
            raise RuntimeError(
                "parameters were changed before the inner loop, which a replica group would repeat after a failure;"
                " change them after optimizer.step()"
            )
        self._state.fsdp.refresh_dtypes()
        while isinstance(self._action, Compute):
            self.mean = None
            self._gradients.watch_stale_gradients()
            done = set() if self._accumulator.is_recomputing else set(self._accumulator.sums.shards)
            yield from self._accumulator.compute([shard for shard in self._action.shards if shard not in done], self)
            self._state.own.require_unchanged()
            self._report()
            self._action = self._request()
        assert isinstance(self._action, Update) and self.mean is not None, self._action
        self._state.fsdp.reshard()
        self.forget_shards()
        self._receive(self.mean.slices)
        self._state.extend_trace(self.mean.digest)
        self.mean = None
        self._is_inner_loop_pending = False
        self.update_context.enter_context(self._accumulator.updating())
        self.update_context.enter_context(self.reduction_mode)

    def _report(self) -> None:
        self._context.reads.flush()
        position = self._members.position
        for number, digest, all_results in self._unreported:
            if mask := self._accumulator.buffers.report(shard=number // self._width):
                all_results[-1].buffer_masks[position] = mask
            if checksum := self._state.own.checksum:
                all_results[-1].own_checksums[position] = checksum
            limit = MAX_EXCHANGED_BYTES // self.num_shards // len(all_results)
            payload = b"".join(results.encode(limit) for results in all_results)
            self.reports.append(SliceReport(number, self._state.stage, digest, payload))
        self._unreported = []

    def _on_gather(self) -> None:
        """Replace the warnings that would take a micro-batch for all the samples that a loss sees."""
        warnings = self._context.warnings
        warnings.topics.add("mixing")
        norms = (module for _, module in self._state.submodules if isinstance(module, pytorch.BatchNorm))
        if all(isinstance(module, nn.SyncBatchNorm) for module in norms):
            warnings.topics.add("batch norm")
        if (num_shards := self.num_shards // self._width) > 1:
            warnings.warn(
                "gather",
                f"the inner loop gathers from the members of one replica group, so negatives or statistics span one of"
                f" the {num_shards} shards of a batch, as under gradient accumulation; to span the whole batch, put all"
                " ranks in one group, and use --shards 1",
                kind="unknowable",
            )

    @property
    def _width(self) -> int:
        return self.num_shards // self._accumulator.sums.root[1]

    def _final_scale(self, results: list[Results]) -> float:
        return super()._final_scale(results) if self._accumulator.sums.is_averaged else 1.0

    def _slice_rows(self, number: int) -> list[int]:
        return self.slices.rows(number)

    def _log(self, values: dict[str, float | Tensor]) -> None:
        super()._log({name: whole(value) for name, value in values.items()})

    def _receive_gradients(self, shards: list[list[Results]], results: list[Results]) -> None:
        assert self.mean is not None
        require_equal_own_states(shards)
        step = self._context.step
        halves: list[float] = []
        self._context.reads.add(self._checksum(self.mean.tensors), halves.extend)
        self._gradients.receive_mean(
            self.mean, self._state, self._members, self._final_scale(results), step, self._locate
        )
        checksum = None if self._gradients.not_finite else to_integer(halves)
        self.digests = {"gradient_checksum": checksum, "sample_digest": self.mean.digest[:8].hex()}
        # The members may have different parameters, but must reach the same verdict.
        self._check_spike(shards, frozen=[])
        if not self._gradients.skips_update():
            self._accumulator.buffers.apply(self.mean.buffers)

    def _locate(self, problem: str) -> NotFinite:
        """Find the shards with a non-finite gradient. FSDP has mixed those of a shard's slices."""
        assert self.mean is not None
        shards = {number // self._width for number, results in enumerate(self.mean.slices) if results[-1].not_finite}
        if not shards:
            return NotFinite(problem, shard=None, rows=[], num_others=0)
        first = min(shards)
        return NotFinite(problem, shard=first, rows=self._rows(first), num_others=len(shards) - 1)
