"""``ScriptRun``: a run whose steps are advanced by calls, because the script owns the loop and decides when it ends.

It adds these keys to the state's position.

- ``first_epoch``: the number that the script gives to its first epoch.
- ``ended``: the script's planned end in epochs, if the last step ended training.
"""

import os
import signal
from collections.abc import Iterable
from typing import Any, NamedTuple

from muster._adapter.run import AdapterRun
from muster._data.phases import UNKNOWN_STEPS
from muster._data.sources import Source
from muster._loop.barrier import BARRIER
from muster._loop.host import HostBackend
from muster._loop.step import Step
from muster._plan import launch_plan
from muster.accelerate._epoch_variables import EpochVariables
from muster.accelerate._state import Notes, ScriptState

_ADVICE = {
    "scheduler": "pass it to accelerator.prepare or accelerator.register_for_checkpointing",
    "mode": "call train() at the start of each epoch and after each evaluation",
    "attribute": "unless it is a cache, make it a persistent buffer",
    "unsaved": "use a persistent buffer, or an object that you pass to accelerator.register_for_checkpointing",
    "variable": "keep such values in an object that you pass to accelerator.register_for_checkpointing",
    "buffer": "to count or sum, update it under `if accelerator.sync_gradients`",
    "inner change": "change them only after accelerator.backward, under `if accelerator.sync_gradients`",
    "gradient": "clip or change gradients under `if accelerator.sync_gradients`",
    "data": "change parameters under `if accelerator.sync_gradients`",
}


class Position(NamedTuple):
    """The number of completed steps, and the place of the next one in the data."""

    step: int = 0
    epoch: int = 0
    step_in_epoch: int = 0
    first_epoch: int = 0


class ScriptRun(AdapterRun):
    """A run of unknown length. It is its own evaluator: an empty evaluation is the barrier at the end of an epoch."""

    num_chunks = 1
    num_samples = 1
    _state_type = ScriptState
    _state: ScriptState

    def __init__(self, *parts: Any, source: Source, **options: Any) -> None:
        self.notes = Notes()
        self.source = source
        super().__init__(*parts, self.notes, advice=_ADVICE, is_stop_pending=lambda: False, **options)
        self.position = self._state.position
        # The step that is being computed or applied, or None if the host has ended training.
        self.current: Step | None = None
        # Whether this process has become the main one, and its predecessor may not have finished the last epoch.
        self.owes_epoch = False
        self._has_ended_epoch_as_first = False
        self._is_exhausted = False
        self._is_isolated = False
        self._hooks.after_connect = self._after_connect
        self._hooks.before_load = self._before_load
        self._hooks.is_exhausted = lambda: self._is_exhausted
        self._hooks.is_evaluation_empty = True
        # Keep the notices until it is known whether training continues.
        self._hooks.prints_notices = True
        self.set_evaluator(self)  # type: ignore[arg-type]
        self.variables = EpochVariables(self._state, self.notes.variables, self.warnings, self._context.first_rank)
        self._remaining = self.steps(source, count=UNKNOWN_STEPS)

    def start(self, initial: Position) -> None:
        """Restore the job's state, or begin at ``initial`` if it has none."""
        if initial.step:
            self.skip_to(initial.step, initial.epoch, initial.step_in_epoch)
            self.position["first_epoch"] = initial.first_epoch
        self.current = next(self._remaining, None)

    def restore_variables(self, saved: Iterable[int]) -> None:
        """Restore the script's variables, and save them from now on. ``saved`` is as in ``enter_phase``."""
        self.variables.enter_phase(0, self.source, saved)
        self.variables.connect(has_other_ranks=launch_plan().is_on_rank and self._context.settings.num_shards > 1)
        self.variables.begin_step(self.step)
        self._context.variables = self.variables

    @property
    def is_in_update(self) -> bool:
        """Whether the current step's gradient is complete, and the step has not been saved yet."""
        return self.current is not None and not self.current._is_inner_loop_pending and not self._loop.is_counted

    def progress(self) -> Position:
        """Return the position, counting a step as soon as its gradient is complete."""
        cursor = self._current_step._progress.cursor if self.is_in_update else self._schedule._cursor
        epoch, index, *_ = (value for value in cursor or (0, 0) if isinstance(value, int))
        step = self.step + 1 if self.is_in_update else self.step
        return Position(step + self._schedule.num_skipped, epoch, index, self.position.get("first_epoch", 0))

    def begin_step(self) -> Step:
        """Return the current step, with the state that the previous one has saved."""
        if self._is_isolated:
            self.revert()
            self.variables.revert()
        self._loop.print_notices()
        self.position.pop("ended", None)
        return self._current_step

    def end_step(self) -> None:
        """Save the current step, and wait for the next one."""
        self.current = next(self._remaining, None)

    def end_epoch(self, is_last: bool) -> None:
        """Save the current step, and wait until the main process has finished the epoch or has been replaced."""
        self._is_exhausted = is_last
        self._has_ended_epoch_as_first = self.is_first
        self.request_evaluation()
        self.end_step()

    def all_gather(self, message: bytes) -> list[bytes]:
        """Return the messages of the ranks that call this in the same update. Outside one, return only ``message``."""
        if not self.is_in_update:
            return [message]
        assert isinstance(self._loop.backend, HostBackend)
        with BARRIER.gathering():
            return self._loop.backend.host.all_gather(message)

    def isolate(self) -> None:
        """Keep the script's changes out of the saved state, until :meth:`revert`."""
        if self.current is not None and not self._is_isolated:
            self._is_isolated = True
            self._state.copy_to_host()
            self._loop.backend.detach()

    def revert(self) -> None:
        """Discard the changes since :meth:`isolate`."""
        self._is_isolated = False
        self._state.revert()
        self._current_step._gradients.begin_step()

    def leave(self) -> None:
        """End training although the host expects more steps. The script's exit code tells it whether all went well."""
        if self.current is not None:
            if self._is_isolated:
                # The memory still has the saved state.
                assert isinstance(self._loop.backend, HostBackend)
                self._loop.backend.report_exit("before_update")
            else:
                self._loop.on_early_exit()
        self.current = None
        self._remaining.close()
        self.source.close()
        self.variables.close()

    def check_finished(self) -> None:
        """Raise an error if the finished job belongs to another experiment."""
        if self._context.identity:
            self._context.identity.check_finished(self.step)

    def placeholder(self) -> Any:
        """Return any training batch."""
        if self.current is None:
            self._schedule.seek(self.step)
        num_shards = self._context.settings.num_shards
        # In a step with fewer batches than shards, some shards are empty.
        return next(batch for shard in range(num_shards) for batch, _ in self.source.read(shard).micro_batches)

    def finish(self, metrics: dict[str, float]) -> None:
        """Record that all remaining ranks have finished an epoch."""
        self.owes_epoch = self.is_first and not self._has_ended_epoch_as_first

    def _after_connect(self) -> None:
        num_shards = self._context.settings.num_shards
        step = self._current_step
        if step.num_shards != num_shards:
            raise SystemExit(
                f"the job has {step.num_shards} shards, but the script was prepared for {num_shards}; install the"
                " same version of the muster command and its Python package"
            )
        BARRIER.join_gather = lambda: self.all_gather(b"")
        # Each shard sees the same batches as a stock process.
        step._monitor._analyzes_loss = False
        self.warnings.topics.add("batch norm")

    def _before_load(self, step: int) -> None:
        if self.current is not None and step != self.step:
            # The script's variables cannot jump to another step. The rank restarts it with the new state.
            os.kill(os.getpid(), signal.SIGKILL)
