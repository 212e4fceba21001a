"""``Step``, the inner loop over the micro-batches of one training step."""

import math
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial, reduce
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor

from muster._checks.duplicates import DuplicateCheck
from muster._checks.monitor import LoopMonitor
from muster._checks.unsaved import UnsavedState
from muster._data.phases import StepProgress
from muster._data.samples import BatchPosition, describe_batch
from muster._data.stream_source import StreamSource
from muster._host.console import print_line
from muster._host.rank import Endpoint, ShardResult
from muster._loop.actions import Action, Compute, Seek, Update
from muster._loop.context import RunContext
from muster._loop.spikes import SpikeCheck, is_unmeasured, shard_values
from muster._plan import launch_plan
from muster._probe.profiler import COMPUTING, DATA, MUSTER, PROFILER, REDUCTION, UPDATING
from muster._reduction.buffer_changes import apply_changes, take_changes
from muster._reduction.exchange import Exchange, HostExchange
from muster._reduction.gradients import Gradients
from muster._reduction.sparse import checksum as sparse_checksum
from muster._reduction.tied_weights import find_tied_layers, summing_in_place
from muster._replay.session import REPLAY
from muster._results import Results, add, add_up, concatenate, means, require_exchangeable, to_transferable
from muster._tensors import traversal
from muster._tensors.dtensor import whole
from muster._tensors.memory import is_on_device
from muster._types import Batch, JsonObject

# The maximum serialized size of the values of `add` and `gather` for all shards of a step.
MAX_EXCHANGED_BYTES = 32 << 20
# The number of metrics that a rank accepts for one step, and the size of their names.
_MAX_METRICS = 1000
_MAX_NAME_BYTES = 255

# The type of `Backend.next_action`.
NextAction = Callable[[ShardResult | None], Action]


class _Versions(NamedTuple):
    """The values that the inner loop must not change."""

    num_optimizer_steps: int
    # The result of `State.versions`, which starts with one value for each parameter.
    of_state: list[object]


class Step:
    """One training step. Iterating over it yields the micro-batches of the shards that this process computes.

    A shard is a fixed part of the step's batch. It is computed by one rank, as one or more micro-batches.

    After the iteration, gradients are the weighted mean over all shards, including those computed by other ranks.
    """

    _gradients_type = Gradients
    # The backend sets this, and replaces it if the state moves to the host.
    _exchange: Exchange

    def __init__(self, context: RunContext, host: Endpoint, next_action: NextAction) -> None:
        self._context = context
        self._num_shards = host.num_shards
        self._next_action = next_action
        state = context.state
        not_finite = launch_plan().keys.not_finite or context.settings.not_finite
        self._gradients = self._gradients_type(state, context.reads, not_finite, host.num_shards)
        self._spikes = SpikeCheck(host, state.position)
        if self._spikes.may_skip:
            self._gradients.allow_skipping(needs_exact_norms=self._spikes.skips_spikes)
        self._tied_layers = find_tied_layers(state.modules)
        self._monitor = LoopMonitor(state, context.warnings, host.num_shards, context.settings.is_summed)
        data = [part for phase in context.schedule.phases for part in phase.source.watched_objects()]
        self._unsaved = UnsavedState(state, data, context.warnings)
        self._duplicates = DuplicateCheck(state, context.reads, context.warnings, host.num_shards)
        # The numbers of the phase and the epoch that the data was last prepared for.
        self._prepared_epoch: tuple[int, int] | None = None
        self._batch_position = BatchPosition(epoch=0, index=0, ends_epoch=False, batch_size=None)
        self._round_number = 0
        self._phase = context.schedule.phases[0]
        self._progress = StepProgress()
        self._results: Results | None = None
        self._sums: dict[str, Any] = {}
        self._gathered: dict[str, Any] = {}
        self._action: Action = Compute(shards=[])
        self._shard = 0
        # The number of the shard's samples in its earlier micro-batches.
        self._num_earlier_samples = 0
        self._is_inner_loop_pending = False
        self._has_diverged = False
        self._has_printed_batch = context.hooks.prints_batch

    @property
    def epoch(self) -> int:
        """The number of completed epochs of this phase."""
        return self._batch_position.epoch

    @property
    def index(self) -> int:
        """The number of this step's batch within its epoch, starting from 0."""
        return self._batch_position.index

    @property
    def begins_epoch(self) -> bool:
        """Whether this is the first step of an epoch."""
        return self._batch_position.index == 0 and self._round_number == 0

    @property
    def ends_epoch(self) -> bool:
        """Whether this is the last step of an epoch. With a :class:`Stream`, read it after the inner loop."""
        if self._batch_position.ends_epoch is None:
            self._require_inner_loop_done("step.ends_epoch of a muster.Stream")
        return bool(self._batch_position.ends_epoch) and self._is_last_round()

    @property
    def batch_size(self) -> int:
        """The number of samples in this step. With a :class:`Stream`, read it after the inner loop."""
        if self._batch_position.batch_size is None:
            self._require_inner_loop_done("step.batch_size of this data")
        return self._batch_position.batch_size or 0

    @property
    def round(self) -> Any:
        """The element of the ``rounds`` argument of :meth:`Run.steps` that this step belongs to."""
        return self._phase.rounds[self._round_number]

    @property
    def num_shards(self) -> int:
        """The number of shards that each batch is split into."""
        return self._num_shards

    @property
    def shard(self) -> int:
        """The shard of the current micro-batch."""
        self._current_results("step.shard")
        return self._shard

    @property
    def num_samples(self) -> int:
        """The number of samples in the current micro-batch."""
        return self._current_results("step.num_samples").num_samples

    @property
    def counts(self) -> dict[str, Any]:
        """The totals over the batch of the ``counts`` of a :class:`Stream`. They are known before the inner loop."""
        source = self._phase.source
        if not isinstance(source, StreamSource) or source.counts is None:
            raise RuntimeError("step.counts needs a stream that counts: muster.Stream(open, counts=function)")
        return source.counts

    @property
    def sums(self) -> dict[str, Any]:
        """The totals over the batch of the values passed to :meth:`add`. Identical on every rank."""
        self._require_inner_loop_done("step.sums")
        return self._sums

    @property
    def gathered(self) -> dict[str, Any]:
        """The values passed to :meth:`gather`, concatenated in batch order. Identical on every rank."""
        self._require_inner_loop_done("step.gathered")
        return self._gathered

    @property
    def is_skipped(self) -> bool:
        """Whether ``optimizer.step()`` changes nothing in this step. Read it after the inner loop.

        The cause is ``train.skip_steps``, ``train.on_spike`` or ``not_finite="skip"``. The rest of the loop still runs,
        so use this to leave out other updates, such as that of a moving average.
        """
        self._require_inner_loop_done("step.is_skipped")
        return self._gradients.skips_update()

    def weigh(self, weight: float | Tensor) -> None:
        """Set the weight of the current micro-batch in the means of gradients and metrics.

        Pass the number that the loss was divided by, such as the number of tokens that are not padding. The default is
        the number of samples. A micro-batch with weight 0 is left out, even if its loss is NaN.
        """
        results = self._current_results("step.weigh")
        number = float(whole(weight))
        if not 0 <= number < math.inf:
            raise ValueError(f"step.weigh needs a finite number that is not negative, got {number}")
        if self._context.settings.is_summed and number not in (0, 1):
            raise ValueError(
                f'with reduce="sum", step.weigh accepts only 0 and 1, got {number:g}; scale the loss instead'
            )
        results.weight = number

    def add(self, **values: float | Tensor) -> None:
        """Add numbers or tensors of the current micro-batch to :attr:`sums`, such as the counts for an F1 score."""
        totals = self._current_results("step.add").sums
        for name, value in values.items():
            copy = to_transferable(name, value, allow_list=False)
            totals[name] = add(name, totals[name], copy) if name in totals else copy

    def gather(self, **values: Any) -> None:
        """Append tensors, numbers or lists of the current micro-batch to :attr:`gathered`. No gradient flows back."""
        results = self._current_results("step.gather")
        copies = {name: to_transferable(name, value, allow_list=True) for name, value in values.items()}
        results.gathered = concatenate([results.gathered, copies])

    def __iter__(self) -> Iterator[Any]:
        if not self._is_inner_loop_pending:
            raise RuntimeError(
                "this step's micro-batches were already used, and a second loop over them is not possible; compute all"
                " losses in one inner loop"
            )
        if variables := self._context.variables:
            variables.before_inner_loop(self._context.step)
        yield from self._inner_loop()

    def _current_batch(self) -> JsonObject | None:
        """Return the rank's ``FailedBatch`` for the micro-batch that the program has not completed, if there is one."""
        if self._results is None:
            return None
        rows = self._slice_rows(self._shard)[self._num_earlier_samples :]
        return {"step": self._context.step + 1, "shard": self._shard, "samples": rows[: self._results.num_samples]}

    def _inner_loop(self) -> Iterator[Batch]:
        PROFILER.enter(MUSTER)
        if self._gradients.are_parameters_modified():
            self._context.warnings.warn(
                "early change",
                "parameters were changed before the inner loop, which would be repeated if the step is interrupted;"
                " change them after optimizer.step()",
                kind="unknowable",
            )
        self._gradients.watch_stale_gradients()
        while isinstance(self._action, Compute):
            self._enter_training_mode()
            (self._shard,) = self._action.shards
            result = yield from self._compute(self._shard, self._action.plan)
            self._action = self._request(result)
        assert isinstance(self._action, Update), self._action
        self._enter_training_mode()
        if PROFILER.is_running:
            PROFILER.record_traffic(self._exchange.traffic()._asdict())
        self._receive([Results.decode(payload) for payload in self._action.payloads])
        self._is_inner_loop_pending = False
        PROFILER.enter(UPDATING)

    def _request(self, result: ShardResult | None = None) -> Action:
        """Report to the backend, and return the next action for the inner loop."""
        PROFILER.enter(REDUCTION)
        action = self._next_action(result)
        if not isinstance(action, Update):
            # The rank has only stored the shard.
            PROFILER.part = MUSTER
        PROFILER.enter(MUSTER)
        while isinstance(action, Seek):
            action = self._next_action(None)
            self._seek()
            self._find_counts()
        self._context.hooks.after_report()
        return action

    def _compute(self, shard: int, plan: Mapping[str, Any] | None) -> Generator[Batch, None, ShardResult]:
        """Yield the micro-batches of a shard, and leave the sum of their gradients with the exchange."""
        context = self._context
        state = self._context.state
        before = state.buffers.snapshot()
        versions = self._versions()
        PROFILER.enter(DATA)
        data = self._phase.source.read(shard)
        all_results: list[Results] = []
        PROFILER.enter(MUSTER)
        if context.probe:
            context.probe.record_read()
        area = self._exchange.begin_shard(shard, plan, is_one_micro_batch=len(data.micro_batches) == 1)
        PROFILER.count_shard(len(data.micro_batches))
        for number, (batch, num_samples) in enumerate(data.micro_batches):
            context.seed(shard, number)
            self._num_earlier_samples = sum(earlier.num_samples for earlier in all_results)
            self._results = results = Results(
                self._default_weight(num_samples), checksum=state.checksum, num_samples=num_samples
            )
            batch_size = self._batch_position.batch_size or num_samples * self.num_shards
            self._monitor.begin_micro_batch(context.step, num_samples, batch_size)
            is_first = number == 0
            is_last = number + 1 == len(data.micro_batches)
            overlapping = self._exchange.overlapping(is_first, self._current_factor) if is_last else nullcontext()
            moving_gradients = area.moving_gradients(is_first)
            probing = context.probe.micro_batch(shard, number, batch, num_samples) if context.probe else nullcontext()
            observing = self._observing(batch, results)
            with (
                probing,
                observing,
                state.extra_states.watching_batches(),
                overlapping,
                moving_gradients as target,
                summing_in_place(self._tied_layers, target),
            ):
                if REPLAY:
                    REPLAY.begin_micro_batch(context.step, shard, self.num_shards, self._phase.source.rows)
                PROFILER.enter(COMPUTING)
                yield batch
                PROFILER.enter(MUSTER)
            self._results = None
            self._require_unchanged(versions)
            self._monitor.check_gradients()
            self._gradients.write_contribution(area, results, self._unit_weight(), is_first, is_last)
            if is_last:
                if context.counters.length:
                    results.increases = [context.counters.take(before, torch.device("cpu"))]
                take_changes(state.buffers, before, area.buffer_views, results, context.reads)
            self._monitor.end_micro_batch(results)
            all_results.append(results)
        if not all_results:
            results = Results(weight=0, checksum=state.checksum)
            self._gradients.write_contribution(area, results, self._unit_weight(), is_first=True, is_last=True)
            take_changes(state.buffers, before, area.buffer_views, results, context.reads)
            all_results.append(results)
        checksum: dict[str, float] = {}
        if audit := (plan or {}).get("audit"):
            sparse = sparse_checksum(chain.from_iterable(all_results[-1].sparse_gradients.values()))
            total = self._exchange.shard_checksum() ^ sparse
            checksum["checksum_high"], checksum["checksum_low"] = divmod(total, 1 << 32)
        if audit == "recompute":
            self._exchange.discard_shard()
            return ShardResult(shard, metrics=checksum)
        all_results[-1].report = data.report
        all_results[-1].unsaved = self._unsaved.findings.unsent
        if context.identity:
            all_results[-1].experiment = context.identity.announcement(context.step, shard)
        payload = self._exchange.end_shard(partial(self._encode, all_results))
        return ShardResult(shard, sum(results.num_samples for results in all_results), data.digest, payload, checksum)

    def _encode(self, shard: list[Results]) -> bytes:
        state = self._context.state
        require_exchangeable(shard[-1], state.parameters, state.buffers.named, self.num_shards)
        limit = MAX_EXCHANGED_BYTES // self.num_shards // len(shard)
        return b"".join(results.encode(limit) for results in shard)

    @contextmanager
    def _trial_pass(self) -> Iterator[None]:
        """Keep the gradients of a pass that precedes the inner loop in the first shard's memory, if that is free."""
        if not (isinstance(self._exchange, HostExchange) and isinstance(self._action, Compute)):
            yield
            return
        area = self._exchange.begin_shard(self._action.shards[0], plan=None, is_one_micro_batch=False)
        with area.moving_gradients(is_first=True), summing_in_place(self._tied_layers, area):
            yield

    @contextmanager
    def _observing(self, batch: object, results: Results) -> Iterator[None]:
        """Add the first rank's variables to the results, and check what a micro-batch reads."""
        context = self._context
        own_data = None
        tracing: AbstractContextManager[None] = nullcontext()
        if variables := context.variables:
            results.variables = variables.announcement()
            own_data = variables.own_data
            tracing = variables.tracing(context.step, self.num_shards)
        with self._duplicates.observing(context.step, batch, self._phase.source, own_data, results), tracing:
            yield

    def _log(self, values: dict[str, float | Tensor]) -> None:
        """Add to the metrics of the current micro-batch. Values on a device are read later, all at once."""
        metrics = self._current_results("run.log").metrics

        def add_to(name: str, numbers: list[float]) -> None:
            metrics[name] += numbers[0]

        # The limits are those of a rank, and only a run on a rank has an identity.
        is_limited = self._context.identity is not None
        for name, value in values.items():
            if is_limited and len(name.encode()) > _MAX_NAME_BYTES:
                raise ValueError(f"run.log got a name of more than {_MAX_NAME_BYTES} bytes; shorten {name!r}")
            metrics.setdefault(name, 0.0)
            if isinstance(value, Tensor) and is_on_device(value.device) and value.numel() == 1:
                self._context.reads.add(value, partial(add_to, name))
            else:
                add_to(name, [float(value.detach() if isinstance(value, Tensor) else value)])
        if is_limited and len(metrics) > _MAX_METRICS:
            raise ValueError(
                f"run.log got {len(metrics):,} metrics in one step, but the limit is {_MAX_METRICS:,}; "
                "log some of them in other steps, or combine them"
            )

    def _current_factor(self) -> float:
        """Return the factor of the current micro-batch's gradient, if its weight does not change any more."""
        return self._current_results("backward").weight / self._unit_weight()

    def _default_weight(self, num_samples: int) -> int:
        return 1 if self._context.settings.is_summed else num_samples

    def _unit_weight(self) -> float:
        """Return the weight of an average shard, whose gradient needs no scaling."""
        if self._context.settings.is_summed:
            return 1.0
        return (self._batch_position.batch_size or self.num_shards) / self.num_shards

    def _final_scale(self, results: list[Results]) -> float:
        """Return the factor that turns the result of the all-reduce into the step's gradient."""
        if self._context.settings.is_summed:
            return float(self.num_shards)
        total_weight = math.fsum(result.weight for result in results)
        return self._unit_weight() * self.num_shards / total_weight if total_weight else 1.0

    def _receive(self, shards: list[list[Results]]) -> None:
        """Combine the results of all shards."""
        context = self._context
        state = self._context.state
        results = [result for shard in shards for result in shard]
        num_samples = sum(result.num_samples for result in results)
        PROFILER.end_step(context.step + 1, num_samples)
        PROFILER.enter(DATA)
        cursor, ends_epoch = self._phase.source.advance([shard[-1].report for shard in shards], self._batch_position)
        PROFILER.enter(MUSTER)
        self._progress = StepProgress(cursor, num_samples, ends_epoch, self._is_last_round())
        self._has_diverged = len({result.checksum for result in results}) > 1
        if self._has_diverged:
            raise RuntimeError(
                "the ranks disagree on run.state, a scheduler or the optimizer's settings; change them in the same way"
                " on every rank, not under `if run.is_first`, and only from shared values such as run.means"
            )
        # The last batch of an epoch may be short.
        if not self._has_printed_batch and not (ends_epoch and self.index):
            self._print_batch(shards)
        if context.identity:
            context.identity.receive([shard[-1].experiment for shard in shards], context.step)
        self._monitor.receive(results)
        if context.variables:
            announcements = [result.variables for result in results if result.variables]
            self._unsaved.add_differing(context.variables.after_inner_loop(context.step, announcements))
        self._unsaved.findings.receive(finding for result in results for finding in result.unsaved)
        own_data = context.variables.own_data if context.variables else None
        self._duplicates.receive(context.step, shards, self._by_shard, self._phase.source, own_data, self.index)
        assert isinstance(self._action, Update)
        if self._action.precedes_checkpoint:
            state.scans.require_full()
        self._receive_gradients(shards, results)
        self._batch_position = BatchPosition(self.epoch, self.index, ends_epoch, batch_size=num_samples)
        if context.settings.is_summed:
            state.means = dict(sorted(add_up(result.metrics for result in results if result.weight).items()))
        else:
            state.means = means(results)
        self._sums = add_up(result.sums for result in results)
        self._gathered = concatenate(result.gathered for result in results)
        if any(result.stop for result in results):
            context.is_stopping = True
        if context.probe:
            context.probe.record_gradient(ends_epoch and self._is_last_round())
        context.seed(self.num_shards)

    def _print_batch(self, slices: list[list[Results]]) -> None:
        self._has_printed_batch = True
        source = self._phase.source
        if self._context.first_rank.is_first:
            sizes = [sum(result.num_samples for result in shard) for shard in self._by_shard(slices)]
            print_line(describe_batch(sizes, counts_samples=source.has_samples or source.batch_size is not None))

    def _receive_gradients(self, shards: list[list[Results]], results: list[Results]) -> None:
        context = self._context
        state = self._context.state
        assert isinstance(self._action, Update)
        area, norm = self._exchange.mean()
        if norm is None:
            norm = self._action.gradient_norm
        self._gradients.digest = self._exchange.digest
        self._gradients.receive(area, norm, shards, self._final_scale(results), context.step, self._phase.source.rows)
        self._check_spike(shards, frozen=next((result.frozen for result in results if result.num_samples), []))
        if self._gradients.skipped_name:
            context.warnings.warn(
                "no gradient",
                f"{self._gradients.skipped_name} has no gradient in this step, so optimizers skip it, whereas a plain"
                " loop would keep applying momentum and weight decay to the zeros that zero_grad() leaves; for the same"
                " behavior in both, call zero_grad(set_to_none=True)",
                kind="unknowable",
            )
        if not self._gradients.skips_update():
            mixed = apply_changes(state.buffers, [shard[-1] for shard in shards], area.buffer_views)
            self._monitor.check_mixed_buffers(mixed)
            if increases := [vector for result in results for vector in result.increases]:
                for name, increase in context.counters.split(reduce(torch.add, increases)).items():
                    context.counters.add(name, increase)

    def _check_spike(self, slices: list[list[Results]], frozen: list[int]) -> None:
        """Get the rank's verdict on this step, and carry it out."""
        context = self._context
        shards = []
        # A non-finite gradient has its own policy.
        if not self._gradients.not_finite:
            shards = [shard_values(results, self._unit_weight() * self._width) for results in self._by_shard(slices)]
        if self._spikes.skips_spikes and any(map(is_unmeasured, shards)):
            message = "train.on_spike needs each shard's loss here; call run.log(loss=loss)"
            context.warnings.warn("spikes", message, kind="unknowable")
        # Another phase, round or set of frozen parameters has other typical values.
        is_named = isinstance(self.round, str)
        kind = context.schedule.number, self.round if is_named else self._round_number, frozen
        self._gradients.follow(self._spikes.verdict(context.step + 1, kind, shards, self._rows))

    @property
    def _width(self) -> int:
        """The number of slices in a shard. Only in a replica group are there several."""
        return 1

    def _by_shard(self, slices: list[list[Results]]) -> list[list[Results]]:
        """Join the results of each shard's slices."""
        width = self._width
        return [list(chain.from_iterable(slices[start : start + width])) for start in range(0, len(slices), width)]

    def _rows(self, shard: int) -> list[int]:
        """Return the dataset indices of a shard."""
        numbers = range(shard * self._width, (shard + 1) * self._width)
        return [row for number in numbers for row in self._slice_rows(number)]

    def _slice_rows(self, number: int) -> list[int]:
        return self._phase.source.rows(number)

    def _begin(self, action: Action) -> None:
        self._action = action
        self._is_inner_loop_pending = True
        self._gradients.begin_step()
        self._seek()
        self._find_counts()

    def _find_counts(self) -> None:
        """Count all shards, unless the previous step has announced their counts."""
        source = self._phase.source
        if isinstance(source, StreamSource) and source.lacks_counts:
            source.set_counts(map(source.count, range(self.num_shards)))

    def _seek(self) -> None:
        """Select the data of the step that follows the current state."""
        PROFILER.enter(DATA)
        self._phase, self._batch_position, self._round_number = self._context.schedule.seek(self._context.step)
        PROFILER.enter(MUSTER)
        epoch = (self._context.schedule.number, self.epoch)
        if epoch != self._prepared_epoch:
            self._prepared_epoch = epoch
            self._unsaved.begin_epoch()

    def _enter_training_mode(self) -> None:
        for optimizer in self._context.state.optimizer_states:
            optimizer.enter_training_mode()

    def _is_last_round(self) -> bool:
        return self._round_number + 1 == len(self._phase.rounds)

    def _versions(self) -> _Versions:
        return _Versions(self._gradients.num_optimizer_steps, self._context.state.versions())

    def _require_unchanged(self, versions: _Versions) -> None:
        current = self._versions()
        if current == versions:
            return
        context = self._context
        has_stepped = current.num_optimizer_steps != versions.num_optimizer_steps
        compared = zip(context.state.parameters, versions.of_state, current.of_state, strict=False)
        changed = next((named for named, old, new in compared if old != new), None)
        problem = "the inner loop changed a parameter, a scheduler or run.state"
        advice = (
            "only compute gradients there, and call optimizer.step() and scheduler.step() after it, in the outer loop"
        )
        advice = context.warnings.advice.get("inner change", advice)
        if changed and not has_stepped:
            name, parameter = changed
            problem = f"the inner loop changed the parameter {name}"
            layers = (layer for _, layer in context.state.submodules if getattr(layer, "max_norm", None) is not None)
            if any(each is parameter for layer in layers for each in traversal.parameters(layer, recurse=False)):
                advice = (
                    "remove max_norm from its layer, and call weight.data.renorm_(2, 0, max_norm) after each update"
                )
        raise RuntimeError(f"{problem}, which would make the ranks diverge; {advice}")

    def _current_results(self, method: str) -> Results:
        if self._results is None:
            raise RuntimeError(f"{method} applies to the current micro-batch: call it in the inner loop")
        return self._results

    def _require_inner_loop_done(self, name: str) -> None:
        if self._is_inner_loop_pending:
            raise RuntimeError(f"{name} covers the whole batch: read it after the inner loop")
