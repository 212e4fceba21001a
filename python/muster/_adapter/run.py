"""``AdapterRun``: the operations that an adapter needs besides the public API of ``muster.Run``."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from torch import nn

from muster._adapter.split_effect import NOISE_LEVELS, SplitEffect, SplitMeter
from muster._adapter.splitting import SplitMode, Splitting, choose_mode
from muster._checks.monitor import LOSS_TOPICS
from muster._loop.evaluation import Evaluator
from muster._loop.step import Step
from muster._run import Run
from muster._serialize import loads
from muster._state.protection import Baseline
from muster._tensors.memory import release_freed_memory, reserve_heap

# Returns a context for one forward and backward pass of a measurement.
TrialPass = Callable[[], AbstractContextManager[None]]


class AdapterRun(Run):
    """A run whose loop belongs to a framework's trainer.

    Args:
        advice: The last clause of a warning, by its topic, in terms of the framework's own hooks and options.
        is_stop_pending: Returns whether the trainer has received a stop request, which may take effect only later.
        settings: The trainer's settings that affect the results. A finished job is refused if one has changed.
        default_shards: The number of shards if neither ``shards`` nor the job sets one.
        *parts, **options: The arguments of :class:`muster.Run`.
    """

    def __init__(
        self,
        *parts: Any,
        advice: dict[str, str],
        is_stop_pending: Callable[[], bool],
        settings: dict[str, Any],
        default_shards: int,
        **options: Any,
    ) -> None:
        self._default_shards = default_shards
        super().__init__(*parts, **options)
        self._hooks = self._context.hooks
        self._hooks.is_stop_pending = is_stop_pending
        self._hooks.settings = settings
        self._hooks.prints_batch = True
        # The rank may replace the state in the middle of the inner loop.
        self._hooks.after_report = lambda: self._apply_split_mode(trial_pass=nullcontext)
        self._splitting: Splitting | None = None
        self.warnings = self._warnings
        self.warnings.advice = dict(advice)
        self.was_loss_mean = False
        """Whether the last loss ignored the trainer's count of labels. It only predicts the next weight."""

    @property
    def has_diverged(self) -> bool:
        """Whether the inner loop has failed because the ranks disagree on their state."""
        return self._current_step._has_diverged

    @property
    def is_optimizer_sharded(self) -> bool:
        """Whether the optimizer's state is divided among the ranks, so that the trainer cannot save it."""
        return self._state.is_sharded

    def watch_frozen(self, model: nn.Module, parameters: list[tuple[str, Any]]) -> None:
        """Check named parameters of another model like the run's frozen ones. Call this before :meth:`steps`."""
        self._state.watch_frozen(model, parameters)

    def set_evaluator(self, evaluator: Evaluator) -> None:
        """Run ``evaluator`` after each :meth:`request_evaluation`. Call this once, before :meth:`steps`."""
        self._loop.set_evaluator(evaluator)

    def evaluate_locally(self) -> list[Any]:
        """Compute all chunks of the evaluator in this process, with the same seeds as if the ranks divided them."""
        evaluation = self._context.evaluation
        assert evaluation is not None
        baseline = Baseline()
        values = []
        for chunk in range(evaluation.evaluator.num_chunks):
            self._context.seed_evaluation(num_shards=self._current_step.num_shards, chunk=chunk)
            with self._loop.backend.protecting_parameters(baseline):
                result = evaluation.chunk(chunk, self._state.modules)
            values.append(loads(result.payload))
        baseline.finish()
        return values

    def skip_to(self, batch: int, epoch: int, index: int) -> None:
        """Skip to the batch at which a framework's checkpoint was saved. Call this before the first step completes."""
        step = self._current
        assert self.step == 0 < batch and not (step and step._is_inner_loop_pending)
        cursor = self._schedule.skip_to(0 if step is None else 1, batch, epoch, index)
        if step is not None:
            step._progress = step._progress._replace(cursor=cursor)

    def record_stop(self) -> None:
        """End training after this step, and save that decision. Unlike with :meth:`stop`, every rank must call this."""
        self._schedule.record_stop()

    def scale_reports(self, factor: float) -> None:
        """Multiply the loss and the gradient norm that the job's events report for this step by ``factor``."""
        self._current_step._gradients._scale *= factor
        if "loss" in self.means:
            self.means["loss"] *= factor

    def seed_micro_batch(self, shard: int, number: int) -> None:
        """Seed the global generators as the inner loop does for a micro-batch of the current step."""
        self._context.seed(shard, number)

    def protecting_parameters(self) -> AbstractContextManager[None]:
        """Return a context that undoes changes to the parameters, for hooks that run on only one rank."""
        return self._loop.backend.protecting_parameters(Baseline())

    def find_undeclared_parameter(self) -> str | None:
        """Return the name of a parameter that has become trainable, but was not declared with ``unfreeze``."""
        return next((name for name, parameter in self._state.frozen if parameter.requires_grad), None)

    @property
    def split_mode(self) -> SplitMode:
        """How batches are computed if there are more shards than batches in a step."""
        if self._splitting is not None and self._splitting.keeps_whole:
            return SplitMode.WHOLE
        return SplitMode(self._state.position.get("split", SplitMode.WEIGHTED.value))

    def prepare_inner_loop(self, splitting: Splitting) -> None:
        """Apply the :attr:`split_mode`, which the first step measures. Call this right before each inner loop."""
        if self._splitting is None:
            self.warnings.advice.update(dict.fromkeys(LOSS_TOPICS, splitting.whole_batch_advice))
        self._splitting = splitting
        self._apply_split_mode(self._current_step._trial_pass)

    def _apply_split_mode(self, trial_pass: TrialPass) -> None:
        """Choose the mode unless the state has one, and give samples only to the shards that it uses."""
        splitting = self._splitting
        step = self._current_step
        source = self._schedule.phases[0].source
        if splitting is None:
            return
        if splitting.num_parts > 1 and not splitting.keeps_whole and "split" not in self._state.position:
            measure = partial(self._measure_split, splitting, trial_pass)
            mode = choose_mode(splitting, measure, self.warnings, is_new=self.step == 0)
            self._state.position["split"] = mode.value
        is_whole = self.split_mode is SplitMode.WHOLE
        source.num_shards = min(step.num_shards, splitting.batches_per_step) if is_whole else step.num_shards
        analyzes_loss = splitting.num_parts > 1 and not is_whole and "split" not in self.warnings.topics
        step._monitor.defer_to_adapter(is_batch_split=source.num_shards > 1, analyzes_loss=analyzes_loss)

    def _measure_split(self, splitting: Splitting, trial_pass: TrialPass) -> SplitEffect:
        self._current_step._monitor.unwatch()
        with splitting.reading():
            batches = self._schedule.phases[0].source.preview(len(NOISE_LEVELS))
        parameters = [parameter for _, parameter in self._state.parameters]

        def backward(batch: Any, num_samples: int) -> tuple[float, float]:
            with trial_pass():
                return splitting.backward(batch, num_samples)

        with self.protecting_parameters():
            effect = SplitMeter(parameters, splitting.owners, backward).measure(batches, splitting.num_parts)
        # The heap has grown to the needs of a whole batch.
        release_freed_memory()
        reserve_heap(parameters)
        return effect

    @property
    def _current_step(self) -> Step:
        assert self._current is not None, "the loop has not started"
        return self._current
