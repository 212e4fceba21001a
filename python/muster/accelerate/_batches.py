"""The loop over the training loader. ``backward`` advances the run's inner loop, which tells whether batches remain."""

from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any

import torch
from accelerate.state import GradientState
from torch import Tensor

from muster._loop.step import Step
from muster._random import seed
from muster._state.weights import set_gradient
from muster._types import Batch
from muster.accelerate import _internals as internals
from muster.accelerate._monitor import Monitor
from muster.accelerate._run import ScriptRun

_NO_BATCH = object()


class Stage(Enum):
    """The place of the script in the body of its loop."""

    OUTSIDE = auto()
    BEFORE_BACKWARD = auto()
    # After the backward pass, if more batches of the step follow.
    PARTIAL = auto()
    UPDATE = auto()


class Batches:
    """Yields this rank's training batches. ``compute`` runs the backward pass of a batch that counts."""

    # Accelerate's `GradientState` reads these two.
    end_of_dataloader = False
    remainder = -1

    def __init__(self, run: ScriptRun, monitor: Monitor, compute: Callable[..., None]) -> None:
        self._run = run
        self._monitor = monitor
        self._compute = compute
        self._gradient_state = GradientState()
        self.stage = Stage.OUTSIDE
        # Whether the script has handed over a part of the current step's gradient, but not all of it.
        self.is_in_step = False
        # Whether this process has computed other batches than those of one shard in whole epochs.
        self.differs_from_stock = bool(run.current and run.current.index)
        self._on_backward: Callable[..., None] = self._contribute
        self._micro_batches: Iterator[Batch] = iter(())
        self._batch = _NO_BATCH
        self._seed = 0

    def train(self) -> Generator[Batch, None, None]:
        """Yield the remaining batches of the epoch. Its last step stays open for the code that follows the loop."""
        run = self._run
        monitor = self._monitor
        with self._as_active_loader():
            while run.current is not None:
                step = run.begin_step()
                yield from self._batches_of(step)
                monitor.after_step(run.progress().step, run._state.scans.is_full)
                if step.ends_epoch:
                    return
                run.end_step()

    def replay(self, problem: str = "") -> Generator[Batch, None, None]:
        """Yield one placeholder, which defines the variables of the loop's body. ``problem`` forbids training on it."""

        def ignore(loss: Tensor, **options: Any) -> None:
            if problem:
                raise RuntimeError(problem)
            restore()
            self._enter(Stage.PARTIAL)

        with self._as_active_loader():
            batch = self._run.placeholder()
            restore = self._set_aside()
            self._on_backward = ignore
            self._enter(Stage.BEFORE_BACKWARD)
            yield batch

    def backward(self, loss: Tensor, **options: Any) -> None:
        """Finish the current batch."""
        if self.stage is not Stage.BEFORE_BACKWARD:
            raise RuntimeError(
                "accelerator.backward was called twice for one batch, but the first call hands over the gradient; add"
                " the losses, or for alternating updates as in a GAN, use the rounds of muster.Run"
            )
        self._on_backward(loss, **options)

    def _batches_of(self, step: Step) -> Iterator[Batch]:
        self._micro_batches = iter(step)
        self._on_backward = self._contribute
        self._advance()
        if self._batch is _NO_BATCH:
            self._use_placeholder()
        while self._batch is not _NO_BATCH:
            self._monitor.before_batch()
            self._enter(Stage.BEFORE_BACKWARD)
            try:
                yield self._batch
            except GeneratorExit:
                self._abandon_step()
                raise
            if self.stage is Stage.BEFORE_BACKWARD:
                raise RuntimeError(
                    "the loop asked for the next batch without calling accelerator.backward, as after `continue` or"
                    " with a prefetching wrapper; to leave out a batch, pass a loss that is multiplied by 0"
                )
            self._monitor.after_batch(is_complete=self.stage is Stage.UPDATE)
            if self.stage is Stage.PARTIAL:
                # The rest of the previous iteration may have drawn random numbers.
                seed(self._seed)

    def _contribute(self, loss: Tensor, **options: Any) -> None:
        self._monitor.before_backward()
        self.is_in_step = True
        step = self._run._current_step
        shard = step.shard
        self._compute(step, loss, **options)
        self._advance()
        self.differs_from_stock |= self._batch is not _NO_BATCH and step.shard != shard
        self._end_backward()

    def _use_placeholder(self) -> None:
        """Lead the script to its update, although other ranks have computed all shards."""

        def ignore(loss: Tensor, **options: Any) -> None:
            restore()
            seed(self._seed)
            self._batch = _NO_BATCH
            self._end_backward()

        self.is_in_step = True
        self._batch = self._run.placeholder()
        restore = self._set_aside()
        self._on_backward = ignore

    def _set_aside(self) -> Callable[[], None]:
        """Protect the gradients and the buffers from a forward pass. Returns the function that restores them."""
        state = self._run._state
        buffers = state.buffers.snapshot()
        gradients = [(parameter, parameter.grad) for _, parameter in state.parameters if parameter.grad is not None]
        for parameter, _ in gradients:
            parameter.grad = None

        def restore() -> None:
            state.buffers.restore(buffers)
            for parameter, gradient in gradients:
                set_gradient(parameter, gradient)

        return restore

    def _advance(self) -> None:
        try:
            self._batch = next(self._micro_batches, _NO_BATCH)
        except RuntimeError:
            if self._run.has_diverged:
                raise RuntimeError(
                    "the ranks disagree on a scheduler, an optimizer's settings or a registered object; change them"
                    " alike on every rank, not under `if accelerator.is_main_process` or from a rank's own losses"
                ) from None
            raise
        self._seed = torch.initial_seed()

    def _end_backward(self) -> None:
        is_complete = self._batch is _NO_BATCH
        self.is_in_step = not is_complete
        self._enter(Stage.UPDATE if is_complete else Stage.PARTIAL)
        self._monitor.after_backward(is_complete)

    def _abandon_step(self) -> None:
        self._micro_batches = iter(())
        if self._run.is_in_update:
            self._monitor.after_break()
        elif not self.is_in_step and not self._run._current_step._gradients.are_parameters_modified():
            self._run.isolate()

    def _enter(self, stage: Stage) -> None:
        self.stage = stage
        self.end_of_dataloader = stage is Stage.UPDATE and self._run._current_step.ends_epoch
        self._gradient_state.sync_gradients = stage in (Stage.OUTSIDE, Stage.UPDATE)

    @contextmanager
    def _as_active_loader(self) -> Iterator[None]:
        internals.enter_loader(self._gradient_state, self)
        try:
            yield
        finally:
            self._enter(Stage.OUTSIDE)
            # The script may have reset Accelerate's global state by now.
            if hasattr(self._gradient_state, "plugin_kwargs"):
                internals.leave_loader(self._gradient_state, self)
