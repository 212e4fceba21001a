"""The outer training loop, which iterates over steps and executes the actions that the host requests."""

import logging
import os
import signal
from collections.abc import Callable, Generator, Sequence
from contextlib import nullcontext, suppress
from types import FrameType
from typing import TYPE_CHECKING, Any

import torch

from muster._checks.devices import warn_about_large_objects, warn_if_unassigned
from muster._checks.variables import LoopVariables
from muster._checks.warnings import Warnings
from muster._data.phases import PhaseSchedule
from muster._data.sources import DatasetSource
from muster._host.console import claim_progress_display, has_progress_bar
from muster._host.launcher import bench_plan, check_plan, diff_plan, is_on_rank
from muster._host.numerics import numerics
from muster._host.rank import (
    COMBINE,
    COMMAND,
    COMPUTE,
    CONTINUE,
    EVALUATE,
    EVALUATED,
    FINISH,
    LOAD_STATE,
    UPDATE,
    Host,
    Reply,
    ShardResult,
    Status,
    create_host,
)
from muster._loop.evaluation import ON_REQUEST, DatasetEvaluator, Evaluation, Evaluator
from muster._loop.first_rank import FirstRank
from muster._loop.identity import Identity
from muster._loop.step import Step, StepContext
from muster._probe.profiler import BETWEEN_STEPS, EVALUATION, MUSTER, PROFILER, REDUCTION, UPDATING
from muster._random import seed
from muster._reduction.exchange import Exchange, GroupExchange, HostExchange
from muster._reduction.resident import Resident, resident_problem
from muster._state.state import State
from muster._state.weights import Baseline
from muster._tensors.clipping import gradient_norm
from muster._tensors.dtensor import local
from muster._tensors.host_reads import HostReads
from muster._tensors.memory import is_on_device

if TYPE_CHECKING:
    from muster._probe.recorder import Recorder

# Values in place of a shard number, which seed the code outside the inner loop.
_BEFORE_INNER_LOOP = -1
_BETWEEN_PHASES = -2
_AFTER_EVALUATION = -3


class OuterLoop:
    """The implementation of :class:`muster.Run`, without its public methods."""

    def __init__(self, state: State, seed: int, shards: int, not_finite: str) -> None:
        self._state = state
        self._schedule = PhaseSchedule(self._state.position)
        self._run_seed = seed
        self._shards = shards
        self._not_finite = not_finite
        self._host: Host | None = None
        self._resident: Resident | None = None
        self._probe: Recorder | None = None
        self._identity: Identity | None = None
        # A trainer's settings that affect the results.
        self._trainer_settings: dict[str, Any] = {}
        self._reads = HostReads()
        self._current: Step | None = None
        self._warnings = Warnings()
        self._first_rank = FirstRank(self._state, self._warnings)
        self._is_stopping = False
        # Returns whether a framework's trainer has received a stop request, which may take effect only later.
        self._is_stop_pending: Callable[[], bool] = lambda: False
        # Whether the current step has been counted in `step`.
        self._is_counted = True
        # The number of phases whose loops the program has entered.
        self._num_entered = 0
        # Whether the program is skipping phases that were already complete in the state that it loaded.
        self._is_skipping_phases = False
        self._has_finished = False
        # The status fields that describe the last update. They are kept until they are sent to the host.
        self._status_fields: dict[str, Any] = {}
        self._evaluation: Evaluation | None = None
        self._evaluates_every_epoch = False
        self.step = 0
        """The number of completed steps."""

    def _gradient_norm(self, parameters: Sequence[torch.Tensor]) -> float:
        return gradient_norm(parameters)

    def _create_state(self, parts: Sequence[Any], reserve_bytes: int, unfreeze: Any, data_mesh: Any) -> State:
        return State(parts, reserve_bytes, unfreeze)

    def _request_stop(self) -> None:
        self._is_stopping = True
        if self._current is not None and self._current._results is not None:
            # Send the request with the shard's results, so that it survives a crash of this process.
            self._current._results.stop = True

    def _set_evaluator(self, evaluator: Evaluator, every: int = ON_REQUEST) -> None:
        if self._evaluation is not None or self._host is not None:
            raise RuntimeError("call run.evaluate only once, before run.steps; compute all metrics in one function")
        self._evaluation = Evaluation(evaluator, every)

    def _connect(self) -> None:
        """Perform the handshake with the host, and then move the state into its shared memory or load it from there."""
        state = self._state
        schedule = self._schedule
        self._plan_state()
        if is_on_rank():
            self._identity = Identity(state, schedule, self._warnings, self._run_seed, self._trainer_settings)
        hello = {
            "tensors": state.tensors,
            "num_of_model": state.num_model_tensors,
            "total_steps": schedule.total_steps,
            "batch_size": schedule.phases[0].source.batch_size or 1,
            "num_with_gradient": len(state.parameters),
            "num_samples": sum(phase.source.num_samples for phase in schedule.phases),
            "numerics": numerics(state.parameters[0][1].device if state.parameters else torch.device("cpu")),
            "evaluation": self._evaluation and self._evaluation.hello(),
            "is_on_device": is_on_device(state.device),
            "resident_problem": resident_problem(state),
        }
        host = self._host = create_host(hello, self._shards, state.num_elements, state.num_elements + state.length)
        for phase in schedule.phases:
            phase.source.check_shards(host.num_shards)
        if host.resident:
            state.is_resident = True
            exchange = GroupExchange(state, host.num_shards, host.resident["is_fast"], self._reads, self._warnings)
            self._resident = Resident(state, exchange, host.resident, self._use_host_copy, self._pause_update)
            if host.resident["segments"] is not None:
                state.shard_optimizers(self._resident)
                state.hold(host.resident["segments"], loads_missing=False)
        else:
            warn_if_unassigned(state.device)
        self._attach(has_state=host.step is not None)
        if is_on_device(state.device):
            warn_about_large_objects(state.serialized_device_bytes(), self._warnings)
        self.step = host.step or 0
        schedule.check_position(self.step)
        if self._identity and host.step is not None:
            self._identity.check_restart(self.step)
        if plan := check_plan():
            from muster._probe import probe

            self._probe = probe.Probe(plan, state, schedule, host.num_shards, has_evaluation=bool(self._evaluation))
        if bench := bench_plan():
            PROFILER.start(bench, state, host.num_shards)
        self._current = Step(self._step_context(host))
        self._current._exchange = self._create_exchange()

    def _plan_state(self) -> None:
        state = self._state
        schedule = self._schedule
        if isinstance(plain := schedule.phases[0].source, DatasetSource):
            # These keys are stored in checkpoints, and `State.load` quotes them in an error message.
            sizes = {"a dataset of length": plain.num_samples, "batch_size": plain.samples.batch_size}
            state.order = {**sizes, "seed": self._run_seed}
        state.describe_order = lambda: schedule.trailer(self._run_seed)
        state.plan_layout()

    def _step_context(self, host: Host) -> StepContext:
        if plan := diff_plan():
            from muster._probe import recorder

            self._probe = recorder.Recorder(plan, self._state)
        return StepContext(
            self._state,
            host,
            self._schedule,
            self._warnings,
            self._reads,
            not_finite=host.not_finite or self._not_finite,
            step=lambda: self.step,
            seed=self._seed,
            request=self._report_shard,
            stop=self._request_stop,
            identity=self._identity,
            probe=self._probe,
        )

    def _create_exchange(self) -> Exchange:
        assert self._host is not None
        return self._resident.exchange if self._resident else HostExchange(self._state, self._host.memory, self._reads)

    def _use_host_copy(self) -> None:
        """Stop keeping the state only on the device, because the programs cannot form a process group."""
        assert self._current is not None
        self._state.copy_to_host()
        self._resident = None
        self._state.is_resident = False
        self._current._exchange = self._create_exchange()

    def _pause_update(self, number: int) -> None:
        """Wait in ``optimizer.step()`` until the ranks have exchanged the parameters that it has updated."""
        assert self._current is not None
        with PROFILER.within(REDUCTION):
            reply = self._request(Status(self._state.means, {**self._current._gradients.status(), "pause": number}))
        assert reply.action == CONTINUE, reply

    def _attach(self, has_state: bool) -> None:
        assert self._host is not None
        self._state.attach(self._host.memory[self._state.num_elements :], has_state)

    def _detach(self) -> None:
        assert self._host is not None
        self._state.detach(self._host.memory_file)

    def _steps(self, number: int, caller: FrameType) -> Generator[Step, None, None]:
        if not self._enter_phase(number):
            return
        schedule = self._schedule
        step = self._current
        host = self._host
        assert step is not None and host is not None
        phase = schedule.phases[number]
        phase.source.open(phase.num_steps // len(phase.rounds), host.sockets)
        try:
            variables = LoopVariables(caller)
            first_step = None
            # The host is not contacted between phases, so the code before the next loop counts as part of this phase's
            # last update.
            while schedule.number == number and not schedule.may_begin_next_phase(self.step):
                PROFILER.enter(BETWEEN_STEPS)
                reply = self._request(self._status(**self._status_fields))
                PROFILER.enter(MUSTER)
                self._status_fields = {}
                if reply.action == LOAD_STATE:
                    continue
                if reply.action == FINISH:
                    self._finish()
                    return
                self._print_notices()
                if first_step is None:
                    first_step = self.step
                if self._probe:
                    self._probe.begin_step(self.step)
                PROFILER.begin_step(self.step)
                step._begin(reply)
                step._monitor.watch()
                self._is_counted = False
                # Random numbers drawn before the inner loop must also be the same on every rank.
                self._seed(_BEFORE_INNER_LOOP)
                PROFILER.enter(UPDATING)
                yield step
                PROFILER.enter(MUSTER)
                if step._is_inner_loop_pending:
                    raise RuntimeError("the inner loop must run to completion, but this step still has samples left")
                if self._num_entered > number + 1:
                    raise RuntimeError(f"phase {number + 1} cannot continue, because a later phase has begun")
                if self.step == first_step and has_progress_bar():
                    claim_progress_display()
                self._complete_step(step)
                step._gradients.end_step(keep_unused=len(phase.rounds) == 1)
                if first_step:
                    variables.warn_if_changed(first_step)
        finally:
            step._monitor.unwatch()
            phase.source.close()
        if schedule.number < number:
            # The run was rolled back to an earlier phase, whose loop has already exited. Kill this process, so that the
            # rank restarts it.
            os.kill(os.getpid(), signal.SIGKILL)
        self._leave_phase(number)

    def _enter_phase(self, number: int) -> bool:
        """Prepare the state for a phase's loop. Returns False if the run is already past that phase."""
        if number != self._num_entered:
            raise RuntimeError(
                f"the loop over phase {number + 1} started before that over phase {self._num_entered + 1}; each call of"
                " run.steps adds a phase, so iterate over all of them in order"
            )
        self._num_entered += 1
        schedule = self._schedule
        if self._has_finished:
            return False
        if number == 0:
            self._connect()
        elif schedule.number < number:
            assert self._current is not None
            if self._current._is_inner_loop_pending:
                raise RuntimeError("to end a phase early, leave its loop after the inner loop and optimizer.step()")
            schedule.phases[number - 1].source.close()
            self._current._gradients.end_step(keep_unused=False)
            schedule.begin_next_phase(self.step)
            if begin := schedule.phases[number].begin:
                begin()
            self._state.save()
        elif schedule.number == number:
            # The code between the loops has run a second time. Reload the state to discard its changes.
            self._attach(has_state=True)
            self._is_skipping_phases = False
        if schedule.number > number:
            self._leave_phase(number)
        return schedule.number == number

    def _leave_phase(self, number: int) -> None:
        """Prepare for the code between two loops. If that code is being rerun, give it copies of the tensors."""
        if self._schedule.number > number and not self._is_skipping_phases:
            self._is_skipping_phases = True
            self._detach()
            logging.getLogger("muster").warning(
                "warning: this process resumed in phase %s, so the code between earlier loops runs again, and sees the"
                " weights of step %s; pass any copy of a model that it makes to muster.Run",
                self._schedule.number + 1,
                self.step,
            )
        elif self._status_fields:
            # If the program exits instead of entering the next loop, the host keeps this step.
            self._report_loop_exit(self._status(**self._status_fields, left="after_update"))
        self._seed(_BETWEEN_PHASES)
        PROFILER.enter(UPDATING)

    def _finish(self) -> None:
        assert self._host is not None
        self._has_finished = True
        PROFILER.finish()
        if self._probe:
            self._probe.record_state(self.step)
        if self._resident:
            self._resident.close()
        self._detach()
        self._seed(self._host.num_shards)
        if self._identity:
            self._identity.check_finished(self.step)
        for name, parameter in self._state.parameters:
            if local(parameter).isnan().any():
                self._warnings.warn("NaN", f"{name} contains NaN after the last step; lower the learning rate")

    def _complete_step(self, step: Step) -> None:
        """Save the state after an update."""
        if self._resident:
            self._resident.end_update()
        step._gradients.check_update()
        if step._gradients.discarded:
            self._warnings.warn(
                "discarded",
                f"an earlier gradient of {step._gradients.discarded} was discarded, because each step starts without"
                " gradients; call optimizer.zero_grad() if that is intended, or raise batch_size and shards to"
                " accumulate",
            )
        if not self._is_counted:
            self._schedule.record_step(*step._progress)
            if self._evaluates_every_epoch and step.ends_epoch:
                self._state.position["evaluate"] = True
            if self._is_stopping and self._schedule.may_begin_next_phase(self.step + 1):
                self._schedule.record_stop()
        self._state.save()
        if not self._is_counted:
            step._monitor.end_step()
            self.step += 1
            self._is_counted = True
            if self._probe:
                self._probe.end_step()
        self._status_fields = step._gradients.status()

    def _status(self, **fields: Any) -> Status:
        requests = {
            "stop": self._is_stopping or self._schedule.is_stopped,
            "stop_pending": self._is_stop_pending(),
            "checksum": self._state.checksum,
            "evaluate": "evaluate" in self._state.position,
            "exhausted": self._schedule.is_complete(self.step) and self.step < self._schedule.total_steps,
        }
        return Status(self._state.means, {**requests, **fields})

    def _on_early_exit(self) -> None:
        """Handle a loop that ends in the middle of an iteration: by ``break``, ``return`` or an exception.

        These cases cannot be distinguished here. The rank waits for the program's exit code, and keeps the step only if
        that is 0.
        """
        step = self._current
        assert step is not None
        step._monitor.unwatch()
        if step._is_inner_loop_pending or step._gradients.was_update_rejected:
            is_invalid = step._has_diverged or step._gradients.are_parameters_modified()
            status = self._status(left="invalid" if is_invalid else "before_update")
        else:
            self._complete_step(step)
            status = self._status(**self._status_fields, left="after_update")
        self._report_loop_exit(status)

    def _report_loop_exit(self, status: Status) -> None:
        assert self._host is not None
        # If the device has failed, the rank must not be told that the state is in the shared memory.
        with suppress(RuntimeError) if self._resident else nullcontext():
            self._state.copy_to_host()
            self._detach()
            self._host.report_loop_exit(self.step, status)

    def _print_notices(self) -> None:
        while self._state.notices:
            notice = self._state.notices.pop(0)
            self._warnings.warn(notice, f"resuming at step {self.step}: {notice}")

    def _seed(self, shard: int, micro_batch: int = 0) -> None:
        """Seed from the run's seed, the step and the shard. After the last shard, all ranks use the same seed."""
        step = self.step + self._schedule.num_skipped
        key = (self._run_seed * 1_000_003 + step) * 1_000_003 + shard + micro_batch * 2_654_435_761
        seed(key % (1 << 62))

    def _report_shard(self, result: ShardResult) -> Reply:
        """Report a shard, and return the next action for the inner loop."""
        assert self._current is not None
        PROFILER.enter(REDUCTION)
        reply = self._request(result)
        if reply.action != UPDATE:
            # The rank has only stored the shard.
            PROFILER.part = MUSTER
        PROFILER.enter(MUSTER)
        while reply.action == LOAD_STATE:
            reply = self._request(self._status())
            self._current._seek()
        return reply

    def _request(self, result: ShardResult | Status) -> Reply:
        """Return the next action for the training loop. Executes evaluations, commands and `LOAD_STATE` itself."""
        assert self._host is not None
        baseline: Baseline | None = None
        while True:
            self._first_rank.on_request(self.step)
            reply = self._host.request(self.step, result)
            if reply.action != EVALUATE:
                baseline = None
            elif baseline is None:
                baseline = Baseline(self._resident.exchange.spare_views() if self._resident else None)
            if reply.action == COMMAND:
                assert self._resident is not None
                result = self._resident.execute(reply.details)
                continue
            if reply.action == CONTINUE:
                return reply
            self._first_rank.on_reply(reply)
            if reply.action in (EVALUATE, COMBINE):
                if reply.action == COMBINE:
                    # A rank without a chunk of its own has been waiting for those of the others.
                    PROFILER.part = EVALUATION
                PROFILER.enter(EVALUATION)
                try:
                    result = self._evaluate(reply, self._host.num_shards, baseline)
                except Exception:
                    if self._resident:
                        # Let the rank save a checkpoint before the job fails.
                        self._report_loop_exit(self._status(left="before_update"))
                    raise
            elif reply.action == EVALUATED:
                self._finish_evaluation(reply.metrics)
                PROFILER.enter(BETWEEN_STEPS)
                result = self._status()
            else:
                if reply.action == COMPUTE and self._resident:
                    self._resident.exchange.timer.start()
                elif reply.action == UPDATE and self._resident:
                    self._resident.begin_update()
                elif reply.action == LOAD_STATE:
                    self._load_state(reply)
                return reply

    def _load_state(self, reply: Reply) -> None:
        if self._identity:
            self._identity.before_load()
        self.step = reply.step
        self._is_stopping = False
        if reply.details is not None:
            self._state.hold(reply.details, loads_missing=False)
        self._state.load()
        self._schedule.check_position(self.step)
        if self._identity:
            self._identity.check_loaded(self.step)

    def _evaluate(self, reply: Reply, num_shards: int, baseline: Baseline | None) -> ShardResult:
        evaluation = self._evaluation
        assert evaluation is not None and self._host is not None
        self._seed(num_shards + 1 + reply.shard)
        if reply.action == EVALUATE:
            assert baseline is not None
            # Each batch is checked, or the later batches of the same rank would see its changes.
            with self._state.protecting_parameters(self._host.memory_file, baseline):
                return evaluation.chunk(reply.shard, self._state.modules)
        metrics = evaluation.combine(reply.payloads)
        evaluator = evaluation.evaluator
        if isinstance(evaluator, DatasetEvaluator) and evaluator.compute_metrics is None and evaluator.num_chunks > 1:
            self._warnings.check_metric_names(metrics, "pass compute_metrics to run.evaluate")
        return ShardResult(0, metrics=metrics)

    def _finish_evaluation(self, metrics: dict[str, float]) -> None:
        assert self._evaluation is not None
        position = self._state.position
        self._state.evaluation = metrics
        if self._probe:
            self._probe.record_evaluation(self.step, metrics)
        # After a failure, the ranks that have already finished an evaluation repeat it with those that have not.
        if self._evaluation.every == ON_REQUEST and position.get("evaluated") != self.step:
            position["evaluated"] = self.step
            self._seed(_AFTER_EVALUATION)
            self._evaluation.evaluator.finish(metrics)
        position.pop("evaluate", None)
        self._state.save()
