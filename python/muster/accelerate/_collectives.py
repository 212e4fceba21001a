"""The results of collectives. Ranks exchange values only along with their gradients."""

import math
from typing import Any

import torch
from accelerate.utils import recursively_apply
from torch import Tensor

from muster._loop.step import Step
from muster.accelerate._batches import Stage
from muster.accelerate._run import ScriptRun


class Collectives:
    """Stands in for the communication between ``num_shards`` processes."""

    def __init__(self, num_shards: int) -> None:
        self._num_shards = num_shards
        # Whether the script's values cover all samples, because this process has evaluated them all.
        self.is_whole = False
        self.has_whole_sum = False
        self._run: ScriptRun | None = None
        self._loss: Tensor | None = None
        self._is_triggered = False
        # The number of completed steps from which on this rank tells the others about its trigger.
        self._trigger_step = math.inf

    def contribute(self, step: Step, loss: Tensor) -> None:
        """Send the values of the current batch with its gradient. No ``step.gather`` may follow."""
        # Reading the loss right away would wait for the device.
        losses = step._current_results("backward").gathered[f"loss {step.shard}"] = []
        step._context.reads.add(loss, losses.extend)
        if step._context.step >= self._trigger_step:
            step.add(triggers=1)

    def receive(self, run: ScriptRun, loss: Tensor) -> None:
        """Observe the end of a backward pass."""
        self._run = run
        self._loss = loss.detach()
        if run.is_in_update and run._current_step.sums.get("triggers"):
            self._is_triggered = True
            self._trigger_step = math.inf

    def gather(self, data: Any) -> Any:
        """Concatenate the tensors of all processes."""
        if self._num_shards == 1:
            return data
        return _apply(lambda tensor: torch.cat([torch.atleast_1d(part) for part in self._parts(tensor)]), data)

    def reduce(self, data: Any, reduction: str) -> Any:
        """Combine the tensors of all processes."""

        def combine(tensor: Tensor) -> Tensor:
            parts = torch.stack(self._parts(tensor))
            if reduction == "max":
                return parts.amax(0)
            total = parts.sum(0, dtype=parts.dtype)
            return total / len(parts) if reduction == "mean" else total

        self.has_whole_sum = self.is_whole and reduction == "sum" and self._num_shards > 1
        return data if reduction == "none" else _apply(combine, data)

    def set_trigger(self, run: ScriptRun | None, stage: Stage) -> None:
        """Set the flag. Outside a training batch, every rank is expected to do so."""
        if run and stage is not Stage.OUTSIDE and not self.is_whole and self._num_shards > 1:
            # After the backward pass, only a rank with more batches could still tell the others in this step.
            self._trigger_step = min(self._trigger_step, run.step if stage is Stage.BEFORE_BACKWARD else run.step + 1)
        else:
            self._is_triggered = True

    def take_trigger(self) -> bool:
        """Return the flag, and clear it."""
        is_triggered = self._is_triggered
        self._is_triggered = False
        return is_triggered

    def _parts(self, tensor: Tensor) -> list[Tensor]:
        """Return the value of a tensor in each process."""
        run = self._run
        loss = self._loss
        tensor = tensor.detach()
        if self.is_whole or self._num_shards == 1:
            return [tensor]
        is_loss = loss is not None and tensor.numel() == loss.numel() == 1 and tensor.data_ptr() == loss.data_ptr()
        if run and is_loss and run.is_in_update:
            gathered = run._current_step.gathered.items()
            return [torch.full_like(tensor, values[-1]) for name, values in gathered if name.startswith("loss ")]
        if run and not is_loss:
            run.warnings.warn(
                "collective",
                "outside evaluation, accelerator.gather and reduce see only this rank's value, and repeat it for every"
                " process, so training must not depend on them; to log the mean loss, use accelerator.step_loss",
                kind="unknowable",
            )
        return [tensor] * self._num_shards


def _apply(function: Any, data: Any) -> Any:
    return recursively_apply(function, data, error_on_other_type=True)
