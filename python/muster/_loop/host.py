"""``HostBackend``: the state is in the host's shared memory, and the host reduces the gradients."""

from collections.abc import Sequence
from contextlib import AbstractContextManager

from torch import Tensor

from muster._checks.devices import warn_about_large_objects, warn_if_unassigned
from muster._host.rank import (
    COMBINE,
    COMPUTE,
    EVALUATE,
    EVALUATED,
    FINISH,
    LOAD_STATE,
    UPDATE,
    Host,
    Reply,
    ShardResult,
    Status,
)
from muster._loop.actions import Action, Compute, Finish, Seek, Update
from muster._loop.backend import Backend, ExitPoint
from muster._loop.context import RunContext
from muster._loop.step import Step
from muster._plan import launch_plan
from muster._probe.profiler import BETWEEN_STEPS, EVALUATION, PROFILER
from muster._reduction.exchange import Exchange, HostExchange, LazyHostExchange
from muster._state.protection import Baseline
from muster._tensors.clipping import gradient_norm
from muster._tensors.memory import is_on_device


class HostBackend(Backend):
    """The backend of a program whose host has a copy of the state after every step."""

    supports_break = True

    def __init__(self, context: RunContext, host: Host) -> None:
        self.host = host
        self._context = context
        self._state = context.state
        # The status fields that describe the last update. They are kept until the next request.
        self._update_fields: dict[str, object] = {}
        # Shared by consecutive chunks of an evaluation.
        self._baseline: Baseline | None = None

    def connect(self) -> Host:
        context = self._context
        state = self._state
        host = self.host
        for phase in context.schedule.phases:
            phase.source.num_shards = host.num_shards

        # Move the state into the shared memory, or load the one that a killed program has left there.
        if host.step is None and not launch_plan().has_checkpoint:
            context.begin_job()
        self._prepare_device()
        self._attach(has_state=host.step is not None)
        if is_on_device(state.device):
            warn_about_large_objects(state.serialized_device_bytes(), context.warnings)
        context.step = host.step or 0
        context.schedule.check_position(context.step)
        if context.identity and host.step is not None:
            context.identity.check_restart(context.step)

        # Start the measurements of `muster check` or `muster bench`.
        if plan := launch_plan().check:
            from muster._probe.probe import Probe

            has_evaluation = context.evaluation is not None
            context.probe = Probe(plan, state, context.schedule, host.num_shards, has_evaluation=has_evaluation)
        if bench := launch_plan().bench_settings:
            PROFILER.start(bench, state, host.num_shards)
        return host

    def create_step(self) -> Step:
        self._step = Step(self._context, self.host, self.next_action)
        self._step._exchange = self._create_exchange()
        return self._step

    def next_action(self, result: ShardResult | None = None) -> Action:
        message = result or self._status(**self._update_fields)
        self._update_fields = {}
        while True:
            reply = self._request(message)
            self._context.first_rank.on_action(reply.action, is_first=reply.is_first)
            if reply.action == COMPUTE:
                return Compute([reply.shard], reply.details)
            if reply.action == UPDATE:
                return Update(reply.payloads, precedes_checkpoint=reply.shard == 1, gradient_norm=reply.gradient_norm)
            if reply.action == LOAD_STATE:
                self._load(reply)
                return Seek()
            if reply.action == FINISH:
                return Finish()

            # The other replies are the stages of an evaluation, which does not involve the loop.
            if reply.action == EVALUATED:
                self._context.finish_evaluation(reply.metrics)
                PROFILER.enter(BETWEEN_STEPS)
                message = self._status()
            else:
                message = self._evaluate(reply)

    def before_save(self) -> None:
        """Do nothing: the host takes no part in an update."""

    def after_save(self) -> None:
        self._update_fields = self._step._gradients.status()

    def detach(self) -> None:
        self._state.detach(self.host.memory_file)

    def reattach(self) -> None:
        self._attach(has_state=True)

    def protecting_parameters(self, baseline: Baseline) -> AbstractContextManager[None]:
        return self._state.protecting_parameters(self.host.memory_file, baseline)

    def gradient_norm(self, parameters: Sequence[Tensor]) -> float:
        return gradient_norm(parameters)

    def leave_loop(self, point: ExitPoint) -> None:
        self.detach()
        self.report_exit(point)

    def report_exit(self, point: ExitPoint) -> None:
        """Tell the host that the program has left its loop. The state must be detached."""
        status = self._status(**self._update_fields, left=point, failed_batch=self._step._current_batch())
        self.host.report_loop_exit(self._context.step, status)

    def close(self) -> None:
        self.detach()

    def _prepare_device(self) -> None:
        warn_if_unassigned(self._state.device)

    def _create_exchange(self) -> Exchange:
        exchange_type = LazyHostExchange if self._state.updates_in_half_precision else HostExchange
        context = self._context
        return exchange_type(self._state, self.host.memory, context.reads, context.warnings, self.host.send_gradient)

    def _create_baseline(self) -> Baseline:
        return Baseline()

    def _attach(self, *, has_state: bool) -> None:
        self._state.attach(self.host.memory[self._state.num_elements :], has_state, self.host.announce_rows)

    def _request(self, message: ShardResult | Status) -> Reply:
        context = self._context
        context.first_rank.on_request(context.step)
        reply = self.host.request(context.step, message)
        if reply.action == EVALUATE:
            self._baseline = self._baseline or self._create_baseline()
        elif baseline := self._baseline:
            self._baseline = None
            baseline.finish()
        return reply

    def _status(self, **fields: object) -> Status:
        context = self._context
        requests = {
            "stop": context.is_stopping or context.schedule.is_stopped,
            "stop_pending": context.hooks.is_stop_pending(),
            "checksum": self._state.checksum,
            "evaluate": "evaluate" in self._state.position,
            "exhausted": self._is_exhausted(),
        }
        return Status(self._state.means, {**requests, **fields})

    def _is_exhausted(self) -> bool:
        context = self._context
        if context.hooks.is_exhausted:
            return context.hooks.is_exhausted()
        return context.schedule.is_complete(context.step) and context.step < context.schedule.total_steps

    def _load(self, reply: Reply) -> None:
        context = self._context
        context.hooks.before_load(reply.step)
        if context.identity:
            context.identity.before_load()
        context.step = reply.step
        context.is_stopping = False
        if reply.details is not None:
            self._state.hold(reply.details, loads_missing=False)
        self._state.load()
        context.schedule.check_position(context.step)
        if context.identity:
            context.identity.check_loaded(context.step)

    def _evaluate(self, reply: Reply) -> ShardResult:
        """Evaluate one chunk, or combine the results of all."""
        context = self._context
        assert reply.action in (EVALUATE, COMBINE), reply
        if reply.action == COMBINE:
            # A rank without a chunk of its own has been waiting for those of the others.
            PROFILER.part = EVALUATION
        PROFILER.enter(EVALUATION)
        if context.hooks.is_evaluation_empty:
            return ShardResult(shard=0)
        context.seed_evaluation(num_shards=self.host.num_shards, chunk=reply.shard)
        if reply.action == COMBINE:
            return ShardResult(shard=0, metrics=context.combine_evaluation(reply.payloads))
        assert context.evaluation is not None and self._baseline is not None
        # Each batch is checked, or the later batches of the same rank would see its changes.
        with self.protecting_parameters(self._baseline):
            return context.evaluation.chunk(reply.shard, self._state.modules)
