"""Watches the body of the script's loop for patterns that hold only with a fixed number of processes."""

from dataclasses import dataclass

from muster._scan.schedule import is_due
from muster.accelerate._counters import Counters
from muster.accelerate._objects import Digests, Objects

# After fewer steps, a variable such as the number of the epoch may equal the number of batches by chance.
_MIN_COUNTED_STEPS = 3

_ACCUMULATION_ADVICE = (
    "pass gradient_accumulation_steps to the Accelerator, and call backward and optimizer.step() for every batch, in"
    " `with accelerator.accumulate(model)`"
)


@dataclass
class Calls:
    """The script's use of the accelerator."""

    is_accumulating: bool = False
    has_read_step: bool = False
    # Since the last backward pass: a read of `sync_gradients` or `completed_steps`, and a call of an optimizer.
    has_read_progress: bool = False
    has_used_optimizer: bool = False


class Monitor:
    """Runs the checks. Those that search the script's variables run at growing intervals."""

    def __init__(self, calls: Calls, counters: Counters, objects: Objects, accumulate: int, num_shards: int) -> None:
        self._calls = calls
        self.counters = counters
        self._objects = objects
        self._accumulate = accumulate
        # Whether the script can tell the last batch of a step from the others.
        self._is_guarded = accumulate * num_shards == 1
        self._num_epochs = 0
        self._num_steps = 0
        self._num_partial = 0
        self._num_batches = 0
        self._max_batches = 0
        self._registered: Digests = {}
        self._generators: Digests = {}

    def before_batch(self) -> None:
        """Observe that the script gets a batch."""
        self._num_batches += 1
        self._generators = {} if self._num_steps else self._objects.digest_generators()

    def before_backward(self) -> None:
        """Check the code since the previous backward pass of the step."""
        if self._accumulate > 1 and not self._calls.is_accumulating:
            raise RuntimeError(f"gradient_accumulation_steps has no effect without accumulate; {_ACCUMULATION_ADVICE}")
        if self._generators:
            self._objects.check_generators(self._generators)
        if self._registered:
            self._objects.check_registered(self._registered)

    def after_backward(self, is_complete: bool) -> None:
        """Observe a backward pass, which may have completed the step's gradient."""
        self._calls.has_read_progress = self._calls.has_used_optimizer = False
        if is_complete:
            self._num_steps += 1
            is_checked = not self._is_guarded and is_due(self._num_steps)
        else:
            self._num_partial += 1
            is_checked = is_due(self._num_partial)
        self._registered = self._objects.digest_registered() if is_checked else {}

    def after_batch(self, is_complete: bool) -> None:
        """Check that the script has left it to the accelerator when to update."""
        calls = self._calls
        self._is_guarded |= calls.has_read_progress
        if not calls.has_used_optimizer and (is_complete or not calls.has_read_progress):
            raise RuntimeError(
                "no prepared optimizer was stepped after accelerator.backward. Accumulating by `step % k` is not"
                f" supported, because a rank's number of batches varies; {_ACCUMULATION_ADVICE}. To skip an update,"
                " call optimizer.zero_grad()"
            )

    def after_step(self, step: int, is_scan_full: bool) -> None:
        """Check the script's variables after an update."""
        if self._registered and not self._is_guarded:
            self._objects.check_registered(self._registered)
        if is_scan_full or self._num_batches > self._max_batches:
            self._objects.check_unsaved()
            self._check_counters(step)
        self._max_batches = max(self._max_batches, self._num_batches)
        self._num_batches = 0
        self._registered = {}

    def after_break(self) -> None:
        """Observe that the script has left the loader after an update."""
        self._num_batches = 0
        self._registered = {}

    def after_epoch(self, step: int, is_scan_full: bool) -> None:
        """Check what the code at the end of an epoch has changed."""
        self._num_epochs += 1
        # An epoch may have a single step, and the frozen models may be large.
        if is_scan_full or is_due(self._num_epochs):
            self._objects.check_unsaved()
        self._check_counters(step)

    def _check_counters(self, step: int) -> None:
        if self._num_steps:
            self.counters.check(step, may_count_steps=self._calls.has_read_step and self._is_guarded)
        # With one batch in each step, only a script that cannot tell the steps is known to count batches.
        if self._num_steps >= _MIN_COUNTED_STEPS and (self._num_partial or not self._is_guarded):
            self.counters.check_batch_counts(self._num_steps + self._num_partial)
