"""Prepared optimizers and schedulers. As in Accelerate, they act only while ``sync_gradients`` is true."""

from collections.abc import Callable
from typing import Any

from accelerate.optimizer import AcceleratedOptimizer, patch_optimizer_step
from accelerate.scheduler import AcceleratedScheduler

from muster.accelerate import _internals as internals
from muster.accelerate._batches import Stage
from muster.accelerate._monitor import Calls
from muster.accelerate._options import unsupported


class PreparedOptimizer(AcceleratedOptimizer):
    """An optimizer that records its use."""

    calls: Calls
    stage: Callable[[], Stage]

    def step(self, closure: Callable[[], Any] | None = None) -> None:
        require_backward(self.stage(), "optimizer.step()")
        self.calls.has_used_optimizer = True
        if self.scaler is not None:
            # The run has wrapped the method since Accelerate stored it.
            internals.original_step.set(self, self.optimizer.step)
            internals.observed_step.set(self, patch_optimizer_step(self, self.optimizer.step))
        super().step(closure)

    def zero_grad(self, set_to_none: bool | None = None) -> None:
        self.calls.has_used_optimizer = True
        super().zero_grad(set_to_none)


class PreparedScheduler(AcceleratedScheduler):
    """A scheduler that does not depend on the number of batches that this rank computes."""

    stage: Callable[[], Stage]

    def step(self, *args: Any, **kwargs: Any) -> None:
        require_backward(self.stage(), "scheduler.step()")
        if self.gradient_state.sync_gradients:
            super().step(*args, **kwargs)
        elif not self.step_with_optimizer and self.gradient_state.num_steps > 1:
            raise unsupported(
                "stepping a scheduler for every accumulated batch (step_scheduler_with_optimizer=False)",
                "step it under `if accelerator.sync_gradients`",
            )


def require_backward(stage: Stage, name: str) -> None:
    """Raise an error if the script uses ``name`` before the backward pass of a batch."""
    if stage is Stage.BEFORE_BACKWARD:
        raise RuntimeError(
            f"{name} was used before accelerator.backward, which finds out whether the step's gradient is complete;"
            " move it after that call"
        )
