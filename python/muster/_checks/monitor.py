"""Warnings and refusals for loops whose results depend on the number of shards, or would change after a restart."""

import math
import re
from collections.abc import Sequence
from typing import Any

from torch import Tensor

from muster._checks.devices import recompilation_warning
from muster._checks.gradient_changes import GradientChanges, GradientRecord, find_clipped_by_norm
from muster._checks.loss_graph import LossAnalysis, reads_samples
from muster._checks.parameter_changes import ParameterChanges, have_different_parameters, is_description
from muster._checks.schedulers import UnsavedSchedulers
from muster._checks.warnings import Warnings, with_restart
from muster._internals import pytorch
from muster._results import Results
from muster._scan.schedule import is_due
from muster._state.state import State
from muster._tensors.memory import is_on_device

# The number of steps between the checks that visit the whole autograd graph or all parameters.
_FULL_CHECK_INTERVAL = 64
# The same for a batch that is computed in one pass, where only an interrupted step is affected.
_UNSPLIT_CHECK_INTERVAL = 1024

_MAX_NAMED_BUFFERS = 8

# Splitting a batch has the same effects in PyTorch, so the loop may have been written for them.
_AS_IN_PYTORCH = "as under DDP or gradient accumulation"

# The topics of the warnings that come from the autograd graph of a split loss.
LOSS_TOPICS = ("weights", "sum", "nonlinear", "mixing")

# The vectors of spectral normalization, which depend only on the weights.
_POWER_ITERATION = re.compile(r"(^|_)[uv]$")


class LoopMonitor:
    """Watches a training loop for mistakes. Findings are sent with each shard's results, so all ranks act alike."""

    def __init__(self, state: State, warnings: Warnings, num_shards: int, is_summed: bool) -> None:
        self._state = state
        self._warnings = warnings
        self._batch_size = self._num_samples = 1
        self._is_batch_split = num_shards > 1
        # The analysis is about losses that are means over their micro-batch.
        self._analyzes_loss = not is_summed
        self._is_loss_measured = False
        self._is_first_step = True
        self._modules = state.submodules
        self._batch_norms = [(name, module) for name, module in self._modules if isinstance(module, pytorch.BatchNorm)]
        self._expected_buffers = {
            index
            for module, key, index in state.buffers.owners
            if isinstance(module, pytorch.NormBase) or _POWER_ITERATION.search(key)
        }
        self._modes: list[bool] | None = None
        self._schedulers = UnsavedSchedulers(state)
        self._loss: LossAnalysis | None = None
        self._sample_terms: set[tuple[Any, ...]] = set()
        self._gradients: GradientRecord | None = None
        self._gradient_changes = GradientChanges()
        # Whether the inner loop has changed a gradient in any step. Every micro-batch is then compared by value.
        self._changes_gradients = False
        self._compares_gradients = False
        self._parameter_changes: ParameterChanges | None = None
        # The step that `_parameter_changes` belongs to. A rank may replace the state in the middle of an inner loop.
        self._compared_step = 0
        self._num_steps = 0
        self._is_on_device = is_on_device(state.device)
        self._computes_on_device = state.computes_on_device
        self._is_first_shard = True
        self._backward: Any = None

    def defer_to_adapter(self, is_batch_split: bool, analyzes_loss: bool) -> None:
        """Stop checking the parts of the loss that an adapter has measured.

        With ``analyzes_loss``, uneven denominators in later batches and terms that start later are still reported.
        """
        self._analyzes_loss = analyzes_loss
        self._is_batch_split = is_batch_split
        self._batch_norms = []
        self._is_loss_measured = True

    def watch(self) -> None:
        """Start observing calls of ``backward()``. PyTorch has no hook that receives the loss."""
        if self._backward is None and self._is_batch_split:
            original = self._backward = pytorch.BACKWARD.current()

            def backward(tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any) -> None:
                # Activation checkpointing calls this again for parts of the graph, with their gradients.
                if grad_tensors is None and isinstance(tensors, Tensor) and tensors.grad_fn is not None:
                    self._on_backward(tensors)
                original(tensors, grad_tensors, *args, **kwargs)
                if self._loss is not None and (self._is_first_shard or self._compares_gradients):
                    self._gradients = GradientRecord(self._state.parameters, keeps_values=self._compares_gradients)

            pytorch.BACKWARD.install(backward)

    def unwatch(self) -> None:
        """Restore the ``torch.autograd.backward`` function that :meth:`watch` patched."""
        if self._backward is not None:
            pytorch.BACKWARD.install(self._backward)
            self._backward = None

    def begin_micro_batch(self, step: int, num_samples: int, batch_size: int) -> None:
        """Attribute subsequent backward passes to a new micro-batch with ``num_samples`` of the batch's samples."""
        if self._is_on_device:
            # All ranks must analyze the same steps, because they compare their results.
            self._num_steps = step
        self._num_samples = num_samples
        self._batch_size = batch_size
        if num_samples < batch_size:
            self._is_batch_split = True
        self.watch()
        self._loss = LossAnalysis(self._num_samples, self._batch_size, self._sample_terms)
        self._gradients = None
        # All ranks must choose the same steps, but a process that resumes should not wait long for its first check.
        self._compares_gradients = self._changes_gradients or self._is_first_step or self._is_comparison_due(step)
        if self._is_first_shard or step != self._compared_step:
            self._compared_step = step
            self._parameter_changes = None
            if self._is_parameter_check_due():
                self._parameter_changes = ParameterChanges(self._compared_parameters(step))

    def check_gradients(self) -> None:
        """Record how the inner loop has changed the gradients after its last backward pass."""
        if self._gradients is not None:
            self._gradient_changes = self._gradients.find_changes()
            self._gradients = None

    def end_micro_batch(self, results: Results) -> None:
        """Add the findings about a micro-batch to its results."""
        loss = self._loss
        self._loss = None
        assert loss is not None
        findings = self._module_findings() if self._is_first_shard else {}
        self._is_first_shard = False
        if self._parameter_changes is not None:
            findings.update(self._parameter_findings(self._parameter_changes))
        if self._is_batch_split:
            findings.update(self._gradient_findings(results))
            findings.update(self._loss_findings(loss, results))
        if self._is_loss_measured and self._is_first_step and not loss.has_inactive_term:
            # The measurement has refuted these guesses. A nonlinear term can hide in the rounding of bfloat16.
            self._warnings.topics.update(findings.keys() & {"sum", "mixing"})
        results.warnings = {topic: text for topic, text in findings.items() if topic not in self._warnings.topics}

    def receive(self, results: Sequence[Results]) -> None:
        """Act on the findings about all shards of a step, before its update."""
        if len(results) > 1:
            self._compare(results)
        for result in results:
            for topic, message in result.warnings.items():
                self._report(topic, message)
            if self._is_batch_split:
                self._warnings.check_metric_names(result.metrics, "compute it from step.sums or step.gathered")

    def check_mixed_buffers(self, indices: Sequence[int]) -> None:
        """Warn about buffers in which several shards have changed the same element, except for running statistics."""
        if self._is_batch_split and (unexpected := [index for index in indices if index not in self._expected_buffers]):
            names = ", ".join(self._state.buffers.named[index][0] for index in unexpected[:_MAX_NAMED_BUFFERS])
            self._warnings.warn(
                "buffer",
                f"the inner loop changes the buffer {names}, and an element that several shards change takes their"
                " mean; this is right for a running mean, but to count, sum or append, use step.add or step.gather and"
                " update the buffer after the inner loop",
                kind="unknowable",
            )

    def end_step(self) -> None:
        """Refuse a scheduler that has stepped, but was not passed to ``Run``."""
        self._num_steps += 1
        self._is_first_step = False
        self._gradients = None
        self._is_first_shard = True
        if "unsaved-scheduler" not in self._warnings.topics and self._schedulers.has_any_stepped():
            message = (
                "a learning rate scheduler was not passed to muster.Run, so its schedule would start over after a"
                " failure or resume; add it: muster.Run(model, optimizer, scheduler)"
            )
            # The job's state has no place for another object.
            self._warnings.refuse("unsaved-scheduler", with_restart(self._warnings.with_advice("scheduler", message)))

    def _compare(self, results: Sequence[Results]) -> None:
        """Compare the micro-batches of a step with each other."""
        weighted = [result for result in results if result.weight]
        # A stream does not announce the size of its batches, so one shard may turn out to have several micro-batches.
        self._is_batch_split |= len(weighted) > 1 and not self._is_loss_measured
        clamped = next((result.warnings["clamped"] for result in results if "clamped" in result.warnings), None)
        if name := clamped or find_clipped_by_norm(results):
            message = (
                f"the inner loop clips or rescales the gradient of {name} for each micro-batch separately, which"
                " differs from doing so for the whole batch, as a plain loop and DDP do; clip gradients after the"
                " inner loop"
            )
            self._warnings.refuse("micro-batch-clipping", self._warnings.with_advice("gradient", message))
            # The option's own warning replaces the one about other changes.
            self._warnings.topics.add("gradient")
        # Parameters that differ for another reason, such as faulty hardware, are left to the ranks' own checks.
        changes_parameters = "data" in self._warnings.topics or any("data" in result.warnings for result in results)
        if changes_parameters and have_different_parameters(results):
            message = (
                "the inner loop changes a parameter through .data, and leaves other values after each micro-batch,"
                " which makes ranks diverge; change parameters after the inner loop"
            )
            # The rank shares the parameters' memory, so the job's state may already have the change.
            self._warnings.refuse("micro-batch-update", with_restart(self._warnings.with_advice("data", message)))
            self._warnings.topics.add("data")
        if other := next((result for result in weighted if not _has_proportional_terms(result, weighted[0])), None):
            counts = [[float(f"{count:g}") for count in result.denominators] for result in (weighted[0], other)]
            self._warnings.warn(
                "weights",
                f"the loss is a mean over {counts[0]} elements in one micro-batch and over {counts[1]} in another, as"
                f" with padded tokens or class weights, and their weights are {weighted[0].weight:g} and"
                f" {other.weight:g}, so the gradient is a mean of means, {_AS_IN_PYTORCH}; for the mean over all"
                " elements, call step.weigh(n) in the inner loop with the number that the loss is divided by",
                kind="unknowable",
            )

    def _report(self, topic: str, message: str) -> None:
        if topic == "clamped" or is_description(topic):
            return
        if topic == "recompilation":
            self._warnings.warn(topic, message, kind="rounding")
        elif not (topic == "sum" and "weights" in self._warnings.topics):
            self._changes_gradients |= topic == "gradient"
            self._warnings.warn(topic, message, kind="unknowable")

    def _is_full_check_due(self) -> bool:
        return self._is_first_shard and self._num_steps % _FULL_CHECK_INTERVAL == 0

    def _is_comparison_due(self, step: int) -> bool:
        """Return whether to compare values in a step. On a device, each comparison waits for it."""
        return step % _FULL_CHECK_INTERVAL == 0 if self._is_on_device else is_due(step + 1)

    def _is_parameter_check_due(self) -> bool:
        if not self._is_batch_split:
            return self._num_steps % _UNSPLIT_CHECK_INTERVAL == 0
        if "micro-batch-update" in self._warnings.topics:
            return False
        # A change that has been right so far goes wrong when a rank takes over another shard.
        return "data" in self._warnings.topics or self._is_full_check_due() or self._is_comparison_due(self._num_steps)

    def _compared_parameters(self, step: int) -> list[Tensor]:
        """Return the parameters for a check. Reading a table takes as long as many steps, so that is done rarely."""
        has_tables = self._is_first_step or step % _UNSPLIT_CHECK_INTERVAL == 0 or "data" in self._warnings.topics
        return [parameter for _, parameter in (self._state.parameters if has_tables else self._state.dense_parameters)]

    def _describe_micro_batch(self) -> str:
        if self._num_samples < self._batch_size:
            return f"a micro-batch of {self._num_samples} instead of the batch of {self._batch_size}"
        return f"a micro-batch of {self._num_samples} instead of the whole batch"

    def _parameter_findings(self, changes: ParameterChanges) -> dict[str, str]:
        findings = changes.describe()
        if changes.has_any:
            occasion = "for each micro-batch" if self._is_batch_split else "if the step is interrupted"
            findings["data"] = (
                f"the inner loop changes a parameter through .data, which is repeated {occasion}. That is right only"
                " for a constraint such as a clamp; change parameters after the inner loop"
            )
        elif "data" not in self._warnings.topics:
            # Until a change has been seen, one comparison in a step is enough.
            self._parameter_changes = None
        return findings

    def _gradient_findings(self, results: Results) -> dict[str, str]:
        changes = self._gradient_changes
        self._gradient_changes = GradientChanges()
        if changes.changed or self._changes_gradients:
            results.gradient_factors = changes.factors
        findings = {}
        if changes.clamped:
            findings["clamped"] = changes.clamped
        if changes.changed:
            findings["gradient"] = (
                f"the inner loop changes the gradient of {changes.changed}, where it covers only one micro-batch. That"
                " is right for a mask or a constant factor; make any other change after the inner loop"
            )
        return findings

    def _loss_findings(self, loss: LossAnalysis, results: Results) -> dict[str, str]:
        findings = {}
        results.denominators = loss.denominators
        is_weight = [
            any(math.isclose(divisor, results.weight, rel_tol=1e-4) for divisor in divisors)
            for divisors in loss.suspect_divisors
        ]
        if results.weight and not all(is_weight):
            findings["sum"] = (
                f"the loss is a sum over {self._describe_micro_batch()}, and gradients are averaged over micro-batches,"
                " as DDP averages them over processes, so they are smaller than in one pass over the batch; to be"
                " independent of the number of shards, divide the sum by the size of the micro-batch"
            )
        if loss.nonlinear:
            findings["nonlinear"] = (
                f"the loss is not a mean over samples: it applies {loss.nonlinear} to {self._describe_micro_batch()},"
                f" {_AS_IN_PYTORCH}, so results depend on the number of shards; if that is not intended, use a mean of"
                " per-sample losses, or one shard"
            )
        if loss.mixing and not (loss.mixing.endswith("BatchNorm") and self._batch_norms):
            findings["mixing"] = (
                f"the loss seems to combine different samples ({loss.mixing}), as in-batch negatives do. It sees"
                f" {self._describe_micro_batch()}, {_AS_IN_PYTORCH}, so results depend on the number of shards; to"
                " combine more samples, use fewer shards or a larger batch"
            )
        return findings

    def _on_backward(self, loss: Tensor) -> None:
        if self._loss is not None:
            # The analysis reads numbers from the graph, and each read from a device waits for it.
            if self._analyzes_loss and (not self._is_on_device or self._num_steps % _FULL_CHECK_INTERVAL == 0):
                self._loss.add(loss.grad_fn, self._is_full_check_due())
        elif "outside" not in self._warnings.topics and reads_samples(loss.grad_fn):
            self._warnings.warn(
                "outside",
                "backward() was called outside the inner loop, where its variables hold only this rank's last"
                " micro-batch; if this loss uses them, move it into the inner loop",
                kind="unknowable",
            )

    def _module_findings(self) -> dict[str, str]:
        findings = {}
        active = (name for name, module in self._batch_norms if module.training or module.running_mean is None)
        if self._is_batch_split and (name := next(active, None)) is not None:
            findings["batch norm"] = (
                f"batch normalization ({name}) computes its statistics over {self._describe_micro_batch()},"
                f" {_AS_IN_PYTORCH}, so results depend on the number of shards; if that is too few samples, use fewer"
                " shards, GroupNorm or LayerNorm"
            )
        modes = [module.training for _, module in self._modules]
        previous = self._modes
        self._modes = modes
        if previous is not None and modes != previous:
            name = next(
                name for (name, module), mode in zip(self._modules, previous, strict=True) if module.training != mode
            )
            findings["mode"] = (
                f"{name or 'the model'} switched between train() and eval(), which is not saved; set the mode in every"
                " step and on every rank, for example from run.step"
            )
        if caches := self._state.buffers.replaced_caches:
            findings["attribute"] = (
                f"the module attribute {caches[0]} changed, but is not saved or shared between ranks; unless it is a"
                " cache or is set from run.step in every step, make it a persistent buffer or keep it in run.state"
            )
        if self._computes_on_device and (warning := recompilation_warning()):
            findings["recompilation"] = warning
        return findings


def _has_proportional_terms(results: Results, other: Results) -> bool:
    """Return whether the weights of two shards are in the same ratio as the denominators of each of their terms."""
    pairs = zip(results.denominators, other.denominators, strict=False)
    is_proportional = all(math.isclose(a * other.weight, b * results.weight, rel_tol=1e-4) for a, b in pairs)
    return is_proportional and len(results.denominators) == len(other.denominators)
