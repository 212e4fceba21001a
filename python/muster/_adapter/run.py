"""``AdapterRun``: the operations that an adapter needs besides the public API of ``muster.Run``."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from torch import nn

from muster._checks.warnings import SPLIT_TOPICS
from muster._host.rank import EVALUATE, Reply
from muster._loop.evaluation import Evaluator
from muster._loop.step import Step
from muster._run import Run
from muster._serialize import loads


class AdapterRun(Run):
    """A run whose loop belongs to a framework's trainer.

    Args:
        advice: The last clause of a warning, by its topic, in terms of the framework's own hooks and options.
        is_stop_pending: Returns whether the trainer has received a stop request, which may take effect only later.
        *parts, **options: The arguments of :class:`muster.Run`.
    """

    def __init__(
        self, *parts: Any, advice: dict[str, str], is_stop_pending: Callable[[], bool], **options: Any
    ) -> None:
        super().__init__(*parts, **options)
        self._is_stop_pending = is_stop_pending
        self.warnings = self._warnings
        self.warnings.advice = advice

    @property
    def has_diverged(self) -> bool:
        """Whether the inner loop has failed because the ranks disagree on their state."""
        return self._current_step._has_diverged

    @property
    def is_optimizer_sharded(self) -> bool:
        """Whether the optimizer's state is divided among the ranks, so that the trainer cannot save it."""
        return self._state.is_sharded

    def set_evaluator(self, evaluator: Evaluator) -> None:
        """Run ``evaluator`` after each :meth:`request_evaluation`. Call this once, before :meth:`steps`."""
        self._set_evaluator(evaluator)

    def evaluate_locally(self) -> list[Any]:
        """Compute all chunks of the evaluator in this process, with the same seeds as if the ranks divided them."""
        assert self._evaluation is not None and self._host is not None
        requests = [Reply(EVALUATE, chunk) for chunk in range(self._evaluation.evaluator.num_chunks)]
        return [loads(self._evaluate(request, self._host.num_shards).payload) for request in requests]

    def skip_to(self, batch: int, epoch: int, index: int) -> None:
        """Skip to the batch at which a framework's checkpoint was saved. Call this before the first step completes."""
        step = self._current
        assert self.step == 0 < batch and not (step and step._is_inner_loop_pending)
        cursor = self._schedule.skip_to(0 if step is None else 1, batch, epoch, index)
        if step is not None:
            step._progress = (cursor, *step._progress[1:])

    def record_stop(self) -> None:
        """End training after this step, and save that decision. Unlike with :meth:`stop`, every rank must call this."""
        self._schedule.record_stop()

    def scale_reports(self, factor: float) -> None:
        """Multiply the loss and the gradient norm that the job's events report for this step by ``factor``."""
        self._current_step._gradients._scale *= factor
        if "loss" in self.means:
            self.means["loss"] *= factor

    def protecting_parameters(self) -> AbstractContextManager[None]:
        """Return a context that undoes changes to the parameters, for hooks that run on only one rank."""
        assert self._host is not None
        return self._state.protecting_parameters(self._host.memory_file)

    def find_undeclared_parameter(self) -> str | None:
        """Return the name of a parameter that has become trainable, but was not declared with ``unfreeze``."""
        return next((name for name, parameter in self._state._frozen if parameter.requires_grad), None)

    def suppress_split_warnings(self) -> None:
        """Turn off the warnings about micro-batches, because they are the trainer's own batches."""
        self.warnings.topics.update(SPLIT_TOPICS)

    def suppress_attribute_warnings(self, is_saved: Callable[[str, nn.Module], bool]) -> None:
        """Stop watching the attributes of some submodules. ``is_saved`` selects them by their name and value."""
        self._current_step._monitor.ignore_attributes(is_saved)

    @property
    def _current_step(self) -> Step:
        assert self._current is not None, "the loop has not started"
        return self._current
