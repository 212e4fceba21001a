"""The outer training loop, which iterates over steps and carries out the actions of its backend."""

import os
import signal
from collections.abc import Callable, Generator

from muster._data.sources import DatasetSource
from muster._host import startup
from muster._host.console import claim_progress_display, has_progress_bar
from muster._loop.actions import Action, Finish, Seek
from muster._loop.backend import Backend
from muster._loop.context import BEFORE_INNER_LOOP_SEED, BETWEEN_PHASES_SEED, RunContext
from muster._loop.evaluation import ON_REQUEST, Evaluation, Evaluator
from muster._loop.repetition import check_inputs, check_rerun, refuse_outdated_file
from muster._loop.step import Step
from muster._plan import launch_plan
from muster._probe.profiler import BETWEEN_STEPS, MUSTER, PROFILER, UPDATING
from muster._scan.script import script_frames
from muster._tensors.dtensor import local
from muster._types import SourceCursor
from muster._warnings import warn


class OuterLoop:
    """The loop over the steps of all phases. It creates its backend when the first phase begins."""

    def __init__(self, context: RunContext, create_backend: Callable[[RunContext], Backend]) -> None:
        self._context = context
        self._state = context.state
        self._schedule = context.schedule
        self._create_backend = create_backend
        self._backend: Backend | None = None
        self.current: Step | None = None
        # Whether the current step has been counted in the context's `step`.
        self.is_counted = True
        # Whether the program is skipping phases that were already complete in the state that it loaded.
        self.is_skipping_phases = False
        # The number of phases whose loops the program has entered.
        self._num_entered = 0
        # Whether a step has been completed since the last action.
        self._has_unreported_update = False
        # Whether the program has left a loop, although the backend does not support that.
        self._has_abandoned_step = False
        self._has_finished = False
        self._evaluates_every_epoch = False
        self._recorder = startup.input_recorder()

    @property
    def has_started(self) -> bool:
        """Whether the program has entered its first loop."""
        return self._backend is not None

    @property
    def backend(self) -> Backend:
        """The backend of a loop that has started."""
        assert self._backend is not None, "the loop has not started"
        return self._backend

    @property
    def cursor(self) -> SourceCursor:
        """The position in the current phase's data after the last completed inner loop."""
        step = self.current
        if step is None or self.is_counted or step._is_inner_loop_pending:
            return self._schedule._cursor
        return step._progress.cursor

    def set_evaluator(self, evaluator: Evaluator, *, every: int = ON_REQUEST, every_epoch: bool = False) -> None:
        """Schedule an evaluation at an interval of ``every`` steps, and optionally after each epoch."""
        if self._context.evaluation is not None or self.has_started:
            raise RuntimeError("call run.evaluate only once, before run.steps; compute all metrics in one function")
        self._context.evaluation = Evaluation(evaluator, every)
        self._evaluates_every_epoch = every_epoch

    def request_stop(self) -> None:
        """End training after the current step."""
        self._context.is_stopping = True
        if self.current is not None and self.current._results is not None:
            # Send the request with the shard's results, so that it survives a crash of this process.
            self.current._results.stop = True

    def steps(self, number: int) -> Generator[Step, None, None]:
        """Yield the remaining steps of phase ``number``."""
        context = self._context
        if not self._enter_phase(number):
            return
        schedule = self._schedule
        step = self.current
        assert step is not None
        phase = schedule.phases[number]
        phase.source.open(phase.num_steps // len(phase.rounds), self._endpoint.sockets)
        try:
            first_step = None
            # The host is not contacted between phases, so the code before the next loop counts as part of this phase's
            # last update.
            while schedule.number == number and not schedule.may_begin_next_phase(context.step):
                PROFILER.enter(BETWEEN_STEPS)
                action = self.backend.next_action()
                PROFILER.enter(MUSTER)
                self._has_unreported_update = False
                if isinstance(action, Seek):
                    continue
                if isinstance(action, Finish):
                    self._finish()
                    return

                # Run the body of the program's loop.
                if first_step is None:
                    first_step = context.step
                self._begin_step(step, action)
                PROFILER.enter(UPDATING)
                yield step
                PROFILER.enter(MUSTER)

                # Check and save its update.
                if step._is_inner_loop_pending:
                    raise RuntimeError("the inner loop must run to completion, but this step still has samples left")
                if self._num_entered > number + 1:
                    raise RuntimeError(f"phase {number + 1} cannot continue, because a later phase has begun")
                if context.step == first_step and has_progress_bar():
                    claim_progress_display()
                self._complete_step(step)
                step._gradients.end_step(keep_unused=len(phase.rounds) == 1)
        finally:
            step._monitor.unwatch()
            phase.source.close()
        if schedule.number < number:
            # The run was rolled back to an earlier phase, whose loop has already exited. Kill this process, so that the
            # rank restarts it.
            os.kill(os.getpid(), signal.SIGKILL)
        self._leave_phase(number)

    def on_early_exit(self) -> None:
        """Handle a loop that ends in the middle of an iteration: by ``break``, ``return`` or an exception.

        These cases cannot be distinguished here. The rank waits for the program's exit code, and keeps the step only if
        that is 0.
        """
        self._record_loop_end()
        if not self.backend.supports_break:
            self._has_abandoned_step = True
            self.backend.leave_loop("invalid")
            return
        step = self.current
        assert step is not None
        step._monitor.unwatch()
        if step._is_inner_loop_pending or step._gradients.was_update_rejected:
            is_invalid = step._has_diverged or step._gradients.are_parameters_modified()
            self.backend.leave_loop("invalid" if is_invalid else "before_update")
        else:
            self._state.scans.require_full()
            self._complete_step(step)
            self.backend.leave_loop("after_update")

    def print_notices(self) -> None:
        """Warn about the settings that differ from those of the loaded state."""
        while self._state.notices:
            notice = self._state.notices.pop(0)
            self._context.warnings.warn(notice, f"resuming at step {self._context.step}: {notice}", kind="unknowable")

    def _connect(self) -> None:
        if self._recorder:
            self._recorder.on_outdated_read = refuse_outdated_file
            self._recorder.enter_loop()
        self._plan_state()
        self._backend = self._create_backend(self._context)
        self._endpoint = self._backend.connect()
        if plan := launch_plan().diff:
            from muster._probe import recorder

            self._context.probe = recorder.Recorder(plan, self._state)
        if variables := self._context.variables:
            variables.connect(has_other_ranks=launch_plan().is_on_rank and self._endpoint.num_shards > 1)
        self.current = self._backend.create_step()
        self._context.hooks.after_connect()

    def _plan_state(self) -> None:
        state = self._state
        schedule = self._schedule
        if isinstance(plain := schedule.phases[0].source, DatasetSource):
            # These keys are stored in checkpoints, and `State.load` quotes them in an error message.
            sizes = {"a dataset of length": plain.num_samples, "batch_size": plain.samples.batch_size}
            state.order = {**sizes, "seed": self._context.settings.seed}
        state.describe_order = lambda: schedule.trailer(self._context.settings.seed)
        state.plan_layout()

    def _enter_phase(self, number: int) -> bool:
        """Prepare the state for a phase's loop. Returns False if the run is already past that phase."""
        if self._has_abandoned_step:
            raise RuntimeError(
                "a replica group cannot leave a training loop with break; give the phase a number of steps, or end"
                " training with run.stop()"
            )
        if number != self._num_entered:
            raise RuntimeError(
                f"the loop over phase {number + 1} started before that over phase {self._num_entered + 1}; each call of"
                " run.steps adds a phase, so iterate over all of them in order"
            )
        self._num_entered += 1
        schedule = self._schedule
        if self._has_finished:
            return False
        if self._recorder:
            self._recorder.record_loop(script_frames()[::-1])
            if number:
                self._recorder.end_repeated_code()
        variables = self._context.variables
        if variables:
            variables.is_rerun = self._rerun() not in (None, "extension")
            variables.enter_phase(number, schedule.phases[number].source)
        if number == 0:
            self._connect()
        elif schedule.number < number:
            assert self.current is not None
            if self.current._is_inner_loop_pending:
                raise RuntimeError("to end a phase early, leave its loop after the inner loop and optimizer.step()")
            schedule.phases[number - 1].source.close()
            self.current._gradients.end_step(keep_unused=False)
            schedule.begin_next_phase(self._context.step)
            if begin := schedule.phases[number].begin:
                begin()
                if variables:
                    variables.end_step(self._context.step)
            self._state.save()
        elif schedule.number == number:
            # The code between the loops has run a second time. Reload the state to discard its changes.
            self.backend.reattach()
            self.is_skipping_phases = False
        if schedule.number > number:
            self._leave_phase(number)
        return schedule.number == number

    def _leave_phase(self, number: int) -> None:
        """Prepare for the code between two loops. If that code is being rerun, give it copies of the tensors."""
        self._leave_variables()
        if self._schedule.number > number and self._recorder:
            self._recorder.begin_repeated_code(number)
        if self._schedule.number > number and not self.is_skipping_phases:
            self.is_skipping_phases = True
            # The run's own phase reloads the state from there.
            self._state.copy_to_host()
            self.backend.detach()
            warn(
                f"this process resumed in phase {self._schedule.number + 1}, so the code between earlier loops runs"
                f" again, and sees the weights of step {self._context.step}; pass any copy of a model that it makes to"
                " muster.Run",
                kind="unknowable",
            )
        elif self._has_unreported_update:
            # If the program exits instead of entering the next loop, the host keeps this step.
            self.backend.leave_loop("after_update")
        self._context.seed(BETWEEN_PHASES_SEED)
        PROFILER.enter(UPDATING)

    def _leave_variables(self) -> None:
        if variables := self._context.variables:
            variables.leave_phase(self._context.step)

    def _finish(self) -> None:
        context = self._context
        self._has_finished = True
        self._leave_variables()
        PROFILER.finish()
        if context.probe:
            context.probe.record_state(context.step)
        self.backend.close()
        for phase in self._schedule.phases:
            phase.source.release()
        context.seed(self._endpoint.num_shards)
        if context.identity:
            context.identity.check_finished(context.step)
        if self._recorder:
            check_rerun(self._recorder, context)
        if context.variables and not self._rerun():
            context.variables.refuse_conflicts()
        for name, parameter in self._state.parameters:
            if local(parameter).isnan().any():
                advice = "start over with --fresh and a lower learning rate, or go back with `muster rewind`"
                context.warnings.warn("NaN", f"{name} contains NaN after the last step; {advice}", kind="unknowable")
        self._record_loop_end()

    def _record_loop_end(self) -> None:
        if self._recorder:
            self._recorder.record_loop(script_frames()[::-1])
            self._recorder.leave_loop(self._context.step)

    def _rerun(self) -> str | None:
        return self._recorder.rerun if self._recorder else None

    def _begin_step(self, step: Step, action: Action) -> None:
        context = self._context
        if self._recorder:
            # The program may have left this loop or an earlier one.
            self._recorder.enter_loop()
            check_inputs(self._recorder)
        if not context.hooks.prints_notices:
            self.print_notices()
        if context.probe:
            context.probe.begin_step(context.step)
        PROFILER.begin_step(context.step)
        self._state.scans.begin_step()
        step._begin(action)
        step._monitor.watch()
        self.is_counted = False
        if context.variables:
            context.variables.begin_step(context.step)
        # Random numbers drawn before the inner loop must also be the same on every rank.
        context.seed(BEFORE_INNER_LOOP_SEED)

    def _complete_step(self, step: Step) -> None:
        """Save the state after an update."""
        context = self._context
        self._has_abandoned_step = False
        self.backend.before_save()
        step._gradients.check_update()
        if step._gradients.discarded:
            context.warnings.warn(
                "discarded",
                f"an earlier gradient of {step._gradients.discarded} was discarded, because each step starts without"
                " gradients; call optimizer.zero_grad() if that is intended, or raise batch_size and shards to"
                " accumulate",
                kind="unknowable",
            )
        # A loop that is resumed after `break` completes its step a second time.
        if not self.is_counted:
            self._schedule.record_step(step._progress)
            if self._evaluates_every_epoch and step.ends_epoch:
                self._state.position["evaluate"] = True
            if context.is_stopping and self._schedule.may_begin_next_phase(context.step + 1):
                self._schedule.record_stop()
        # The rank cannot announce the checkpoint of an end that the program decides.
        if context.is_stopping or self._schedule.is_stopped or self._schedule.is_complete(context.step + 1):
            self._state.scans.require_full()
        variables = context.variables
        if variables:
            variables.end_step(context.step if self.is_counted else context.step + 1)
        self._state.save()
        step._unsaved.end_step(variables.saved_attributes() if variables else ())
        if not self.is_counted:
            step._monitor.end_step()
            context.step += 1
            self.is_counted = True
            if self._recorder:
                self._recorder.complete_step()
            if context.probe:
                context.probe.end_step()
        self.backend.after_save()
        self._has_unreported_update = True
