"""The public training loop API: ``Run``, and its outer loop over steps."""

import logging
import os
import signal
import sys
from collections.abc import Callable, Generator, Iterable, Mapping
from types import FrameType
from typing import Any

import torch

from muster._evaluation import AT_END, ON_REQUEST, ComputeMetrics, DatasetEvaluator, Evaluation, Evaluator, Measure
from muster._first_rank import FirstRank
from muster._monitor import Warnings
from muster._numerics import numerics
from muster._phases import Phase, Schedule, Steps, create_source
from muster._random import seed
from muster._rank import (
    COMBINE,
    EVALUATE,
    EVALUATED,
    FINISH,
    LOAD_STATE,
    Answer,
    Host,
    ShardResult,
    Status,
    create_host,
)
from muster._sources import DatasetSource
from muster._state import State, Unfreezable
from muster._step import Driver, Step
from muster._variables import LoopVariables


class Run:
    """Training state that survives a process crash.

    Args:
        *parts: The models, their optimizers, and any other objects with a ``state_dict``, such as schedulers.
        seed: The seed for the sample order and for randomness within a step, such as dropout.
        shards: The number of micro-batches that each batch is split into, unless ``muster run --shards`` sets it.
            Results are bitwise identical only for the same number of shards.
        not_finite: The action when a gradient contains NaN or infinity, unless the job sets ``train.not_finite``:
            ``"stop"`` with an error, or ``"skip"`` the update. With a ``GradScaler``, the scaler decides.
        reserve_bytes: Additional space for :attr:`state` and other Python objects that grow during training.
        unfreeze: The modules or parameters that are frozen at first but trained later, or that are added to an
            optimizer later. They take memory and traffic from the start, unlike other frozen parameters.
    """

    def __init__(
        self,
        *parts: Any,
        seed: int = 0,
        shards: int = 8,
        not_finite: str = "stop",
        reserve_bytes: int = 0,
        unfreeze: Unfreezable | Iterable[Unfreezable] = (),
    ) -> None:
        if not_finite not in ("stop", "skip"):
            raise ValueError(f'not_finite must be "stop" or "skip", got {not_finite!r}')
        _require_at_least(1, shards=shards)
        _require_at_least(0, reserve_bytes=reserve_bytes)
        self._state = State(parts, reserve_bytes, unfreeze)
        self._schedule = Schedule(self._state.position)
        self._run_seed, self._shards, self._not_finite = seed, shards, not_finite
        self._host: Host | None = None
        self._current: Step | None = None
        self._warnings = Warnings()
        self._first_rank = FirstRank(self._state, self._warnings)
        self._is_stopping = False
        # Whether the current step has been counted in `step`.
        self._is_counted = True
        # The number of phases whose loops the program has entered.
        self._num_entered = 0
        # Whether the program is skipping phases that the run completed before this process had its state.
        self._is_skipping = False
        self._has_finished = False
        # The description of the last update, until it is sent to the host.
        self._status_fields: dict[str, Any] = {}
        self._evaluation: Evaluation | None = None
        self._evaluates_every_epoch = False
        self.step = 0
        """The number of completed steps."""

    @property
    def state(self) -> dict[str, Any]:
        """A dict for your own values, such as the best loss. It is saved with the model, and survives failures.

        Set initial values before :meth:`steps`, which replaces them when it resumes. Change them on every rank alike,
        outside the inner loop. Values may be numbers, strings, tensors, and lists or dicts of them.
        """
        return self._state.values

    @state.setter
    def state(self, values: Mapping[str, Any]) -> None:
        self._state.values = dict(values)

    @property
    def means(self) -> dict[str, float]:
        """Batch means of the metrics passed to :meth:`log` in the last inner loop. Identical on every rank."""
        return self._state.means

    @property
    def evaluation(self) -> dict[str, float]:
        """Metrics of the last evaluation on the validation set. Identical on every rank."""
        return self._state.evaluation

    @property
    def is_first(self) -> bool:
        """Whether this process is the first rank. Use it to print and write files from one rank only."""
        return self._first_rank.is_first

    def log(self, **values: float | torch.Tensor) -> None:
        """Record metrics, such as ``loss``, for the current micro-batch. :attr:`means` has their batch means."""
        if self._current is None:
            raise RuntimeError("run.log applies to the current micro-batch: call it in the inner loop")
        metrics = self._current._current("run.log").metrics
        for name, value in values.items():
            metrics[name] = metrics.get(name, 0.0) + float(value.detach() if isinstance(value, torch.Tensor) else value)

    def stop(self) -> None:
        """End training after the current step, on all ranks. It is enough if one rank calls this.

        The final evaluation runs, a checkpoint is saved, the loop ends, and the job counts as completed.
        """
        self._is_stopping = True
        if self._current is not None and self._current._results is not None:
            # Passing the request on with the shard keeps it from being lost with this process.
            self._current._results.stop = True

    def evaluate(
        self,
        dataset: Any,
        measure: Measure,
        every: int | str,
        batch_size: int = 256,
        compute_metrics: ComputeMetrics | None = None,
    ) -> None:
        """Schedule evaluation on a validation set. Call this once, before :meth:`steps`.

        Each batch is evaluated by one of the ranks. :attr:`evaluation` has the metrics of the whole dataset.

        Args:
            dataset: The validation set, or a ``DataLoader`` with its own batch size.
            measure: A function that takes a batch and returns means over its samples, such as ``{"accuracy": 0.9}``.
                It runs with the models in ``eval()`` mode and gradients disabled.
            every: The number of steps between evaluations, or ``"epoch"``. The last step is evaluated too.
            batch_size: The number of samples per call to ``measure``.
            compute_metrics: A function for metrics that are not means over samples, such as F1. If it is given,
                ``measure`` returns tensors or lists, such as predictions and labels. This function receives them
                concatenated in dataset order, and returns the metrics.
        """
        if isinstance(every, str) and every != "epoch":
            raise ValueError(f'every must be a number of steps or "epoch", got {every!r}')
        interval = AT_END if isinstance(every, str) else every
        _require_at_least(1, every=interval, batch_size=batch_size)
        self._set_evaluator(DatasetEvaluator(dataset, measure, batch_size, compute_metrics), interval)
        self._evaluates_every_epoch = every == "epoch"

    def request_evaluation(self) -> None:
        """Evaluate after the current step, in addition to the schedule. Call this after the inner loop."""
        if self._evaluation is None:
            raise RuntimeError("there is no validation set: call run.evaluate before run.steps")
        if self._current is None or self._current._is_open:
            raise RuntimeError("call run.request_evaluation in the outer loop, after the inner loop")
        self._state.position["evaluate"] = True

    def on_first(self, callback: Callable[[], None]) -> None:
        """Register a function that runs whenever this process starts to act as the first rank.

        It runs at the start, after a restart and after a takeover, always before the next update. Use it to open a
        tracker, or to write a file that a failed first rank may have missed. It must not change the training state.
        """
        self._first_rank.callbacks.append(callback)

    def export(self, path: str | os.PathLike[str]) -> None:
        """Save the model weights to a ``.safetensors`` file. Does nothing except on the first rank.

        Tensor names are the ``state_dict`` keys. With several models, they are prefixed with the model index (``0.``).
        """
        # While completed phases are skipped, the models already have the weights of a later one.
        if not self._is_skipping:
            self._first_rank.export(path)

    def steps(
        self,
        dataset: Any = None,
        batch_size: int | None = None,
        epochs: float | None = None,
        workers: int | None = None,
        *,
        count: int | None = None,
        accumulate: int | None = None,
        micro_batch_size: int | None = None,
        batches_per_epoch: int | None = None,
        rounds: Iterable[Any] = (None,),
        begin: Callable[[], None] | None = None,
    ) -> Steps[Step]:
        """Iterate over the remaining training steps. Leaving the loop with ``break`` ends training on all ranks.

        For several phases, call this once for each before the first loop, and then iterate over the results in order.

        Args:
            dataset: A map-style dataset, a ``DataLoader``, or a :class:`Stream`. Without one, the inner loop yields
                shard numbers.
            batch_size: The global batch size: the number of samples per step across all ranks. A loader has its own.
            epochs: The total number of epochs, which may be fractional unless the data is streamed.
            workers: The number of processes that prefetch samples, by default the loader's ``num_workers``. Does not
                affect the results.
            count: The number of batches. With ``epochs``, the limit that is reached first applies.
            accumulate: The number of consecutive batches of a loader or stream that form the batch of one step.
            micro_batch_size: The maximum number of samples in one iteration of the inner loop. Larger shards are split.
            batches_per_epoch: The maximum number of batches that an epoch takes from a loader or stream.
            rounds: The names of several steps on each batch, such as ``("D", "G")``. See :attr:`Step.round`.
            begin: A function that runs on every rank when a later phase begins, and not when the run resumes in it.
        """
        if self._host is not None:
            raise RuntimeError(
                "run.steps was already called and its loop has started; use one loop for all epochs, or for several"
                " phases, call run.steps for all of them first: `a = run.steps(...); b = run.steps(...)`"
            )
        if epochs is None and count is None:
            raise TypeError("run.steps needs the length of the run: pass epochs, or count for a number of steps")
        rounds = list(rounds)
        _require_at_least(0, epochs=epochs, count=count, workers=workers)
        sizes = {"accumulate": accumulate, "micro_batch_size": micro_batch_size, "batches_per_epoch": batches_per_epoch}
        _require_at_least(1, batch_size=batch_size, rounds=len(rounds), **sizes)
        number = len(self._schedule.phases)
        if begin and not number:
            raise TypeError("begin applies to later phases; prepare the first phase before its loop")
        # Phases on the same data must not repeat its order.
        source = create_source(dataset, self._run_seed + (number << 20), batch_size, workers, **sizes)
        limits = [count, None if epochs is None else source.num_batches(epochs)]
        num_batches = min((limit for limit in limits if limit is not None), default=None)
        self._schedule.phases.append(Phase(source, epochs, num_batches, rounds, begin))
        return Steps(self._steps(number, sys._getframe(1)), self._leave)

    def _set_evaluator(self, evaluator: Evaluator, every: int = ON_REQUEST) -> None:
        if self._evaluation is not None or self._host is not None:
            raise RuntimeError("call run.evaluate only once, before run.steps; compute all metrics in one function")
        self._evaluation = Evaluation(evaluator, every)

    def _skip_to(self, batch: int, epoch: int, index: int) -> None:
        """After the first step's inner loop, continue a loader at another batch, as a framework's checkpoint says."""
        assert self._current is not None and not self._current._is_open and self.step == 0 < batch
        cursor = self._schedule.skip_to(batch, epoch, index)
        self._current._progress = (cursor, *self._current._progress[1:])

    def _connect(self) -> None:
        """Describe the run to the host, and move the state into its memory or load it from there."""
        state, schedule = self._state, self._schedule
        if isinstance(plain := schedule.phases[0].source, DatasetSource):
            # These keys are stored in checkpoints, and `State.load` quotes them in an error message.
            sizes = {"a dataset of length": plain.num_samples, "batch_size": plain.samples.batch_size}
            state.order = {**sizes, "seed": self._run_seed}
        state.describe_order = lambda: schedule.trailer(self._run_seed)
        state.plan_layout()
        hello = {
            "tensors": state.tensors,
            "num_of_model": state.num_model_tensors,
            "total_steps": schedule.total_steps,
            "batch_size": schedule.phases[0].source.batch_size or 1,
            "num_with_gradient": len(state.parameters),
            "num_samples": sum(phase.source.num_samples for phase in schedule.phases),
            "numerics": numerics(state.parameters[0][1].device if state.parameters else torch.device("cpu")),
            "evaluation": self._evaluation and self._evaluation.hello(),
        }
        host = self._host = create_host(hello, self._shards, state.num_elements, state.num_elements + state.length)
        for phase in schedule.phases:
            phase.source.check_shards(host.num_shards)
        self._attach(host.step is not None)
        self.step = host.step or 0
        schedule.check_position(self.step)
        parts = state, host, schedule, self._warnings, host.not_finite or self._not_finite
        self._current = Step(Driver(*parts, lambda: self.step, self._seed, self._report_shard, self.stop))

    def _attach(self, has_state: bool) -> None:
        assert self._host is not None
        self._state.attach(self._host.memory[self._state.num_elements :], has_state)

    def _detach(self) -> None:
        assert self._host is not None
        self._state.detach(self._host.memory_file)

    def _steps(self, number: int, caller: FrameType) -> Generator[Step, None, None]:
        if not self._enter_phase(number):
            return
        schedule, step, host = self._schedule, self._current, self._host
        assert step is not None and host is not None
        phase = schedule.phases[number]
        phase.source.open(phase.num_steps // len(phase.rounds), host.sockets)
        try:
            variables, first_step = LoopVariables(caller), None
            # A phase ends without a request, so the code before the next loop is part of its last update.
            while schedule.number == number and not schedule.may_begin_next_phase(self.step):
                answer = self._ask(self._status(**self._status_fields))
                self._status_fields = {}
                if answer.action == LOAD_STATE:
                    continue
                if answer.action == FINISH:
                    self._finish()
                    return
                self._print_notices()
                first_step = self.step if first_step is None else first_step
                step._begin(answer)
                step._monitor.watch()
                self._is_counted = False
                # Random numbers drawn before the inner loop must also be the same on every rank.
                self._seed(-1)
                yield step
                if step._is_open:
                    raise RuntimeError("the inner loop must run to completion, but this step still has samples left")
                if self._num_entered > number + 1:
                    raise RuntimeError(f"phase {number + 1} cannot continue, because a later phase has begun")
                self._complete_step(step)
                step._gradients.end_step(keep_unused=len(phase.rounds) == 1)
                if first_step:
                    variables.warn_if_changed(first_step)
        finally:
            step._monitor.unwatch()
            phase.source.close()
        if schedule.number < number:
            # The run went back to an earlier phase. Only a restart, which the rank performs, can return to its loop.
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
            if self._current._is_open:
                raise RuntimeError("to end a phase early, leave its loop after the inner loop and optimizer.step()")
            schedule.phases[number - 1].source.close()
            self._current._gradients.end_step(keep_unused=False)
            schedule.begin_next_phase(self.step)
            if begin := schedule.phases[number].begin:
                begin()
            self._state.save()
        elif schedule.number == number:
            # Discard the changes that the code between the loops has made again.
            self._attach(has_state=True)
            self._is_skipping = False
        if schedule.number > number:
            self._leave_phase(number)
        return schedule.number == number

    def _leave_phase(self, number: int) -> None:
        """Prepare for the code between two loops. If it has already run once, it only gets copies of the tensors."""
        if self._schedule.number > number and not self._is_skipping:
            self._is_skipping = True
            self._detach()
            logging.getLogger("muster").warning(
                "warning: this process resumed in phase %s, so the code between earlier loops runs again, and sees the"
                " weights of step %s; pass any copy of a model that it makes to muster.Run",
                self._schedule.number + 1,
                self.step,
            )
        elif self._status_fields:
            # If the program exits instead of entering the next loop, the host keeps this step.
            self._report_leaving(self._status(**self._status_fields, left="after_update"))
        self._seed(-2)

    def _finish(self) -> None:
        assert self._host is not None
        self._has_finished = True
        self._detach()
        self._seed(self._host.num_shards)
        if self._state.notices:
            self._warnings.warn(
                "settings",
                f"the optimizer's or scheduler's settings have changed, but the run had already ended at step"
                f" {self.step}; raise epochs to continue it, or start over with --fresh",
            )
        for name, parameter in self._state.parameters:
            if parameter.isnan().any():
                self._warnings.warn("NaN", f"{name} contains NaN after the last step; lower the learning rate")

    def _complete_step(self, step: Step) -> None:
        """Save the state after an update."""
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
                self.request_evaluation()
            if self._is_stopping:
                self._schedule.record_stop(self.step + 1)
        self._state.save()
        if not self._is_counted:
            step._monitor.end_step()
            self.step += 1
            self._is_counted = True
        self._status_fields = step._gradients.status()

    def _status(self, **fields: Any) -> Status:
        requests = {
            "stop": self._is_stopping,
            "evaluate": "evaluate" in self._state.position,
            "exhausted": self._schedule.is_complete(self.step) and self.step < self._schedule.total_steps,
        }
        return Status(self._state.means, {**requests, **fields})

    def _leave(self) -> None:
        """Handle a loop that ends in the middle of an iteration: by ``break``, ``return`` or an exception.

        These look the same here. The rank waits for the program's exit code, and keeps the step only if that is 0.
        """
        step = self._current
        assert step is not None
        step._monitor.unwatch()
        if step._is_open or step._gradients.was_refused:
            is_invalid = step._has_diverged or step._gradients.are_parameters_modified()
            status = self._status(left="invalid" if is_invalid else "before_update")
        else:
            self._complete_step(step)
            status = self._status(**self._status_fields, left="after_update")
        self._report_leaving(status)

    def _report_leaving(self, status: Status) -> None:
        assert self._host is not None
        self._detach()
        self._host.report_leaving(self.step, status)

    def _print_notices(self) -> None:
        while self._state.notices:
            notice = self._state.notices.pop(0)
            self._warnings.warn(notice, f"resuming at step {self.step}: {notice}")

    def _seed(self, shard: int, micro_batch: int = 0) -> None:
        """Seed from the run's seed, the step and the shard. After the last shard, all ranks use the same seed."""
        step = self.step + self._schedule.num_skipped
        key = (self._run_seed * 1_000_003 + step) * 1_000_003 + shard + micro_batch * 2_654_435_761
        seed(key % (1 << 62))

    def _report_shard(self, result: ShardResult) -> Answer:
        """Report a shard, and return the next action for the inner loop."""
        assert self._current is not None
        answer = self._ask(result)
        while answer.action == LOAD_STATE:
            answer = self._ask(self._status())
            self._current._seek()
        return answer

    def _ask(self, done: ShardResult | Status) -> Answer:
        """Return the next action for the training loop, after any evaluation. `LOAD_STATE` is already carried out."""
        assert self._host is not None
        while True:
            answer = self._host.ask(self.step, done)
            self._first_rank.on_answer(answer)
            if answer.action in (EVALUATE, COMBINE):
                done = self._evaluate(answer, self._host.num_shards)
            elif answer.action == EVALUATED:
                self._finish_evaluation(answer.metrics)
                done = self._status()
            else:
                if answer.action == LOAD_STATE:
                    self.step, self._is_stopping = answer.step, False
                    self._state.load()
                    self._schedule.check_position(self.step)
                return answer

    def _evaluate(self, answer: Answer, num_shards: int) -> ShardResult:
        evaluation = self._evaluation
        assert evaluation is not None and self._host is not None
        self._seed(num_shards + 1 + answer.shard)
        if answer.action == EVALUATE:
            with self._state.protecting_parameters(self._host.memory_file):
                return evaluation.chunk(answer.shard, self._state.modules)
        metrics, evaluator = evaluation.combine(answer.payloads), evaluation.evaluator
        if isinstance(evaluator, DatasetEvaluator) and evaluator.compute_metrics is None and evaluator.num_chunks > 1:
            self._warnings.check_metric_names(metrics, "pass compute_metrics to run.evaluate")
        return ShardResult(0, metrics=metrics)

    def _finish_evaluation(self, metrics: dict[str, float]) -> None:
        assert self._evaluation is not None
        position = self._state.position
        self._state.evaluation = metrics
        # After a failure, the ranks that have already finished an evaluation repeat it with those that have not.
        if self._evaluation.every == ON_REQUEST and position.get("evaluated") != self.step:
            position["evaluated"] = self.step
            self._seed(-3)
            self._evaluation.evaluator.finish(metrics)
        position.pop("evaluate", None)
        self._state.save()


def _require_at_least(minimum: int, **values: float | None) -> None:
    for name, value in values.items():
        if value is not None and not value >= minimum:
            raise ValueError(f"{name} must be at least {minimum}, got {value}")
