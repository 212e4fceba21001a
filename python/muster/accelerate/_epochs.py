"""The loop over epochs. It skips finished ones, replays one whose end may be missing, and ends the run."""

import atexit
import os
import sys
import weakref
from collections.abc import Callable, Generator, Iterable, Iterator, Sized
from functools import partial
from typing import Any

from muster._adapter.main_process import warn
from muster._host.console import print_line
from muster._plan import launch_plan
from muster._types import Batch
from muster.accelerate._batches import Batches
from muster.accelerate._monitor import Monitor
from muster.accelerate._run import ScriptRun

_LEFT_IN_STEP = (
    "the loop was left in the middle of a step; `break` only under `if accelerator.sync_gradients`, or when"
    " accelerator.completed_steps has reached a limit"
)
_HAS_TAKEN_OVER = (
    "this process has replaced the main one, so it lacks the variables that were defined under `if"
    " accelerator.is_main_process`; run the same command to resume, and define them on every rank or on first use"
)
_TRAINS_AFTER_BREAK = (
    "training continues after a `break` in the middle of an epoch; leave the epoch loop too, or to shorten each epoch,"
    " use a sampler with fewer samples"
)


class Epochs:
    """The implementation of ``Accelerator.epochs``."""

    def __init__(self, run: ScriptRun, batches: Batches, monitor: Monitor, on_end: Callable[[], None]) -> None:
        self._run = run
        self.batches = batches
        self._monitor = monitor
        self._on_end = on_end
        self.is_replaying = self.has_ended = False
        # The number after the script's last epoch, or 0 if that is unknown.
        self._planned_end = 0
        # The batches of the current epoch, until the script asks for them.
        self._unclaimed: Generator[Batch, None, None] | None = None
        self._has_read_all = False
        self._error: Exception | None = None
        if launch_plan().is_on_rank:
            atexit.register(self._on_exit, os.getpid())
            # A preloaded interpreter calls this hook, but does not set `sys.last_value`.
            sys.excepthook = partial(self._on_uncaught, sys.excepthook)

    def iterate(self, numbers: Iterable[int]) -> Iterator[int]:
        """Yield the epochs that the script must run."""
        remaining = iter(numbers)
        try:
            self._run.restore_variables(self._monitor.counters.saved)
            self._monitor.counters.restart()
            if (first := next(remaining, None)) is not None:
                self._planned_end = int(first) + len(numbers) if isinstance(numbers, Sized) else 0
                self._run.position.setdefault("first_epoch", int(first))
                yield from self._resume(first, remaining)
        finally:
            self.end()

    def claim_batches(self) -> Iterator[Batch] | None:
        """Return the batches of the current epoch, or None if the script has already begun to read them."""
        batches = self._unclaimed
        self._unclaimed = None
        return batches

    def end(self) -> None:
        """End training. A generator cannot raise errors while it is closed, so :meth:`check_end` does."""
        if self.has_ended:
            return
        self.has_ended = True
        self.is_replaying = False
        self._unclaimed = None
        if self.batches.is_in_step:
            self._error = RuntimeError(_LEFT_IN_STEP)
        elif self._run.is_in_update:
            self._record_end(is_break=True)
        try:
            self._run.leave()
        except Exception as error:
            self._error = error
        self._on_end()

    def check_end(self) -> None:
        """Raise an error if training has ended improperly, unless the script is handling the cause."""
        if self._error and sys.exc_info()[0] is None:
            raise self._error

    def _resume(self, number: int, remaining: Iterator[int]) -> Iterator[int]:
        run = self._run
        progress = self._run.progress()
        following = progress.first_epoch + progress.epoch
        latest = following if progress.step_in_epoch else following - 1
        if self._is_finished():
            run.check_finished()
            yield from self._replay(latest)
            return
        if run.owes_epoch:
            yield from self._replay(latest)
        if number == following or (number < following and following in remaining):
            yield from self._train(following, remaining)
        elif self._planned_end == following and not progress.step_in_epoch:
            yield from self._replay(latest)
        else:
            raise RuntimeError(
                f"the job continues in epoch {following}, after step {progress.step}, but accelerator.epochs was not"
                " given that epoch; pass the whole range, or start over with --fresh"
            )

    def _train(self, number: int, remaining: Iterator[int]) -> Iterator[int]:
        run = self._run
        while run.current is not None:
            if run.current.index:
                # An earlier process has already run the code before this epoch's first batch.
                run.isolate()
            yield from self._offer(number, self._read_all())
            self._check_epoch(number)
            following = next(remaining, None)
            is_whole = run.is_in_update and run._current_step.ends_epoch
            if run.is_in_update:
                if following is None or not is_whole:
                    self._record_end(is_break=not self._has_read_all)
                run.end_epoch(is_last=following is None)
            if run.owes_epoch:
                yield from self._replay(number)
            if following is None:
                return
            if following != number + 1:
                raise ValueError(f"accelerator.epochs needs consecutive integers, but {following} follows {number}")
            if not is_whole and run.current is not None:
                run.isolate()
                yield from self._offer(following, self.batches.replay(_TRAINS_AFTER_BREAK))
                return
            number = following

    def _read_all(self) -> Generator[Batch, None, None]:
        self._has_read_all = False
        try:
            yield from self.batches.train()
        finally:
            if self._run.is_in_update:
                self._run.variables.end_batches(self._run.step + 1)
        self._has_read_all = True

    def _read_placeholder(self) -> Generator[Batch, None, None]:
        try:
            yield from self.batches.replay()
        finally:
            self._run.variables.revert_to_last_batch()

    def _replay(self, number: int) -> Iterator[int]:
        run = self._run
        run.isolate()
        run.owes_epoch = False
        self.is_replaying = True
        with run.variables.replaying():
            yield from self._offer(number, self._read_placeholder())
        self.is_replaying = False
        if run.current is not None and "ended" not in run.position:
            run.revert()

    def _offer(self, number: int, batches: Generator[Batch, None, None]) -> Iterator[int]:
        # Only the script's loop may keep the batches alive, so that `break` closes them.
        self._unclaimed = batches
        reference = weakref.ref(batches)
        del batches
        try:
            yield number
        finally:
            if unfinished := reference():
                unfinished.close()

    def _check_epoch(self, number: int) -> None:
        if self._unclaimed is not None:
            raise RuntimeError(f"epoch {number} did not iterate over the training loader, the first that was prepared")
        if self.batches.is_in_step:
            raise RuntimeError(_LEFT_IN_STEP)
        self._monitor.after_epoch(self._run.progress().step, self._run._state.scans.is_full)

    def _record_end(self, is_break: bool) -> None:
        run = self._run
        run.position["ended"] = self._planned_end
        run.notes.values["limits"] = self._monitor.counters.limits(run.progress().step) if is_break else []

    def _is_finished(self) -> bool:
        run = self._run
        if run.current is None or "ended" not in run.position:
            return run.current is None
        if limits := run.notes.values.get("limits"):
            is_extended = self._monitor.counters.is_raised(limits)
        else:
            is_extended = self._planned_end > run.position["ended"]
        if not is_extended:
            warn(
                f"training has already ended at step {run.progress().step}; to continue it, raise"
                f" {' or '.join(limits or ['the number of epochs'])}, or start over with --fresh",
                kind="service",
            )
        return not is_extended

    def _on_uncaught(self, original: Any, kind: type[BaseException], *details: Any) -> None:
        """Report the script's own exception instead of the improper end that it has caused."""
        self.end()
        self._error = None
        if issubclass(kind, NameError | AttributeError) and not launch_plan().is_first:
            warn(_HAS_TAKEN_OVER, kind="service")
        original(kind, *details)

    def _on_exit(self, process: int) -> None:
        """Keep the job from counting as completed after an improper end."""
        if os.getpid() == process:
            self.end()
            if self._error and not hasattr(sys, "last_value"):
                print_line(f"{type(self._error).__name__}: {self._error}")
                os._exit(1)
