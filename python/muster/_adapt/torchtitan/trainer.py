"""The adapted ``Trainer`` and ``TrainingEngine``, and the loop that connects them to ``muster.Run``."""

import atexit
import sys
from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any

import torch
from torchtitan.trainer import Trainer
from torchtitan.training_engine import TrainingEngine

import muster
from muster._adapt.torchtitan import _internals as internals
from muster._adapt.torchtitan.checkpoints import Checkpoints, load_frozen_parameters
from muster._adapt.torchtitan.compute import InnerLoop
from muster._adapt.torchtitan.data import Counts, Slices
from muster._adapt.torchtitan.logs import Logs
from muster._adapt.torchtitan.support import check_config, check_trainer, config_of_group, refuse
from muster._adapt.torchtitan.validation import Validation


def install(num_shards: int) -> None:
    """Adapt ``Trainer`` and its subclasses when they are constructed."""

    def adapting(construct: Callable[..., None]) -> Callable[..., None]:
        @wraps(construct)
        def construct_adapted(trainer: Any, config: Any) -> None:
            if trainer.engine_cls is not TrainingEngine:
                refuse(f"the engine {trainer.engine_cls.__name__}", "use torchtitan's own Trainer")
            trainer.__class__ = _with_mixin(_AdaptedTrainer, type(trainer))
            trainer.engine_cls = _with_mixin(_AdaptedEngine, TrainingEngine)
            construct(trainer, config_of_group(config, num_shards))
            if config.checkpointer:
                # After a refusal, torchtitan would close it too late, and wait forever for a thread that has stopped.
                atexit.register(trainer.engine.checkpointer.close)
            check_trainer(trainer)
            trainer.engine.muster_loop = _Loop(trainer, config, num_shards)

        return construct_adapted

    def checking(construct: Callable[..., None]) -> Callable[..., None]:
        @wraps(construct)
        def construct_checked(engine: Any, config: Any, **options: Any) -> None:
            if not isinstance(engine, _AdaptedEngine):
                refuse(f"the engine {type(engine).__name__} outside torchtitan's Trainer", "use that trainer")
            # The trainer has applied its overrides by now.
            check_config(config)
            construct(engine, config, **options)

        return construct_checked

    internals.wrap_constructor(Trainer, adapting)
    internals.wrap_constructor(TrainingEngine, checking)


def _with_mixin(mixin: type, kind: type) -> type:
    return type(kind.__name__, (mixin, kind), {"__module__": kind.__module__})


class _AdaptedTrainer:
    """The first base of the adapted ``Trainer``."""

    def should_continue_training(self: Any) -> bool:
        # A subclass may have its own reason to stop.
        return bool(self.engine.muster_loop.advance(super().should_continue_training))  # type: ignore[misc]


class _AdaptedEngine:
    """The first base of the adapted ``TrainingEngine``. The stock loop calls these methods."""

    muster_loop: "_Loop"

    def load_checkpoint(self) -> bool:
        return self.muster_loop.start()

    def forward_backward(self, *, microbatch_groups: list[list[Any]], **_: Any) -> Any:
        if not all(isinstance(each, Counts) for group in microbatch_groups for each in group):
            refuse("a trainer that creates its own micro-batches", "do that in its data loader")
        return self.muster_loop.compute(super().forward_backward)  # type: ignore[misc]

    def save_checkpoint(self, *, last_step: bool = False) -> bool:
        return self.muster_loop.save()


class _Loop:
    """Advances a run from the stock loop. It also stands in for the trainer's data loader."""

    def __init__(self, trainer: Any, stock_config: Any, num_shards: int) -> None:
        self._trainer = trainer
        self._engine = trainer.engine
        self._stock_config = stock_config
        self._num_shards = num_shards
        self._slices = Slices(trainer, num_shards)
        self._inner_loop = InnerLoop(self._engine, self._slices)
        self._checkpoints: Checkpoints | None = None
        self._step: muster.Step | None = None
        self._has_begun_step = False
        trainer.dataloader.close()
        trainer.dataloader = self

    def start(self) -> bool:
        """Create the run, and wait for its state. Returns whether that has completed any step."""
        trainer = self._trainer
        engine = self._engine
        config = trainer.config
        load_frozen_parameters(engine)
        self._run = run = muster.Run(
            *engine.model_parts,
            *engine.optim.optimizers,
            *engine.optim.lr_schedulers,
            seed=config.debug.seed or 0,
            data_mesh=self._slices.mesh,
            reduce="sum",
            counters=self._inner_loop.counters,
        )
        if torch.are_deterministic_algorithms_enabled():
            internals.stop_autotuning()
        self._logs = Logs(run, trainer, self._stock_config, self._num_shards)
        if config.checkpointer:
            self._checkpoints = Checkpoints(run, engine, self._slices)
        if config.validator:
            trainer.validator = Validation(run, trainer, self._slices.total, self._logs.log_validation)
        run.state.update(engine.state_dict(), batch=self._describe_batch(), start=-1)
        run.on_first(self._take_over, collective=True)
        if run.is_first:
            self._print_notes()
        self._steps = run.steps(self._slices.stream, count=config.training.steps, begin=self._begin_job)
        self._step = next(self._steps, None)
        self._restore()
        return bool(engine.num_completed_steps)

    def advance(self, should_continue: Callable[[], bool]) -> bool:
        """End the current step, and return whether another one follows."""
        if self._has_begun_step:
            self._run.state.update(self._engine.state_dict())
            if not should_continue() and self._engine.num_completed_steps < self._trainer.config.training.steps:
                self._run.stop()
            self._step = next(self._steps, None)
        self._has_begun_step = self._step is not None
        return self._has_begun_step

    def compute(self, forward_backward: Callable[..., Any]) -> Any:
        """Run the inner loop of the current step."""
        assert self._step is not None
        slices = self._slices

        def forward_backward_and_wait(**arguments: Any) -> Any:
            result = forward_backward(**arguments)
            if self._checkpoints:
                self._checkpoints.wait()
            return result

        computed = self._inner_loop.compute(self._run, self._step, forward_backward_and_wait)
        self._logs.record(computed, slices.num_tokens, slices.reading_s)
        slices.reading_s = 0.0
        return computed.result

    def save(self) -> bool:
        """Write the checkpoint that is due after the current step, if this is the first group."""
        return self._checkpoints is not None and self._run.in_first_group and self._checkpoints.save()

    def __iter__(self) -> Iterator[Counts]:
        while self._step is not None:
            for number in range(self._slices.length):
                yield Counts(self._step.counts, is_first=number == 0 and 0 in self._slices.own)

    def close(self) -> None:
        """Do nothing: the run closes the loaders."""

    def _begin_job(self) -> None:
        if self._checkpoints:
            self._checkpoints.load()
            self._run.state.update(self._engine.state_dict())

    def _restore(self) -> None:
        """Give the engine the progress of a state that the run has loaded."""
        if self._run.state["batch"] != self._describe_batch():
            raise SystemExit(
                f"error: this job has steps of {self._run.state['batch']}, not of {self._describe_batch()}; change that"
                " back, or pass --fresh to continue from torchtitan's last checkpoint with the new batch"
            )
        self._engine.load_state_dict(self._run.state)

    def _take_over(self) -> None:
        if not self._has_begun_step:
            self._restore()
        self._logs.take_over()
        if self._checkpoints:
            self._checkpoints.take_over()

    def _describe_batch(self) -> str:
        tokens = self._trainer.config.training.num_tokens_per_microbatch_per_dp_rank
        return f"{self._slices.total} data-parallel ranks x {self._slices.length} micro-batches x {tokens} tokens"

    def _print_notes(self) -> None:
        notes = [
            f"the adapter for torchtitan is experimental; a step has {self._describe_batch()}, for any number of groups"
        ]
        if not self._stock_config.training.disable_accelerator_graphs:
            notes.append("--adapt turns off torchtitan's accelerator graphs, which can slow down small models")
        if self._checkpoints and self._trainer.config.checkpointer.async_mode != "disabled":
            notes.append("the update after an asynchronous checkpoint waits for it, so that a failure cannot lose it")
        for note in notes:
            print(f"note: {note}", file=sys.stderr, flush=True)
