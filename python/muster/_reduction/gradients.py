"""The gradients of a step: collects each shard's gradient, and gives the optimizers the weighted mean.

Comments and messages compare with a plain loop, which is the same training code without Muster.
"""

import inspect
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from types import MethodType
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from muster._internals import pytorch
from muster._plan import launch_plan
from muster._reduction.gradient_area import Area
from muster._reduction.sparse import SparseGradients
from muster._results import Results
from muster._state.state import State
from muster._state.weights import set_gradient
from muster._tensors.dtensor import local
from muster._tensors.host_reads import HostReads
from muster._tensors.memory import is_on_device
from muster._tensors.sparse import stored_values
from muster._types import JsonObject

_MAX_LISTED_SAMPLES = 8

# Marks a shard whose gradient on a device has a norm that is not finite. The value is then located in the mean.
_UNLOCATED = "?"
# No float32 element of a vector with a smaller norm is infinite.
_SAFE_NORM = 1e38


@dataclass(frozen=True)
class NotFinite:
    """A gradient with NaN or infinite values. ``shard`` is None if only the sum over all shards is affected."""

    description: str
    shard: int | None
    rows: list[int]
    num_others: int

    def cause(self) -> str:
        """Describe where the values come from."""
        cause = f"the sum of the shards' gradients overflows ({self.description})"
        if self.shard is not None:
            cause = f"the gradient of shard {self.shard} is not finite ({self.description})"
            if self.rows:
                listed = ", ".join(map(str, self.rows[:_MAX_LISTED_SAMPLES]))
                ellipsis = " ..." if len(self.rows) > _MAX_LISTED_SAMPLES else ""
                cause += f"; its samples are {listed}{ellipsis} of the dataset"
            if self.num_others == 1:
                cause += "; 1 other shard is also affected"
            elif self.num_others > 1:
                cause += f"; {self.num_others} other shards are also affected"
        return cause

    def to_error(self, step: int) -> FloatingPointError:
        """Return the error that stops a run at ``step``."""
        last_resort = 'pass your GradScaler to muster.Run, or skip such updates with muster.Run(..., not_finite="skip")'
        if launch_plan().adapted_replicas:
            last_resort = "or skip such updates with --set train.not_finite=skip"
        advice = f"lower the learning rate, fix the data, {last_resort}"
        if launch_plan().is_on_rank and step:
            rewind = f"muster rewind {launch_plan().job} --to STEP"
            advice = f"if the weights have diverged, start over with --fresh, or go back with `{rewind}`; then {advice}"
        return FloatingPointError(f"step {step + 1} was not applied: {self.cause()}; {advice}")


class Gradients:
    """The gradients of a run's trainable parameters."""

    def __init__(self, state: State, reads: HostReads, not_finite: str, num_shards: int) -> None:
        self._named = state.parameters
        self._reads = reads
        self._parameters = [parameter for _, parameter in state.parameters]
        self._state = state
        # The position in an area of each parameter that has one.
        dense_indices = (index for index in range(len(self._parameters)) if index not in state.table_indices)
        self._area_positions = {index: position for position, index in enumerate(dense_indices)}
        self._sparse = SparseGradients(state, num_shards)
        self._optimizer_states = state.optimizer_states
        self._policy = "scaler" if state.grad_scaler else not_finite
        self._scaler = state.grad_scaler
        self._verdict: JsonObject = {}
        self._is_skipping = self._needs_exact_norms = False
        self._optimizers = state.optimizers
        self._learning_rate: float | None = None
        self._step = 0
        self._versions = self._current_versions()
        # A gradient is stale if it existed before the inner loop. `_stale_gradient_hooks` drop stale gradients, and
        # `_dropped` holds the indices of the parameters whose stale gradient was dropped.
        self._stale_gradient_hooks: dict[int, RemovableHandle] = {}
        self._dropped: set[int] = set()
        self._stepped_optimizers: set[int] = set()
        self._had_gradient: set[int] = set()
        # A loop that calls `zero_grad` expects gradients to accumulate between those calls.
        self._clears_gradients = self._zeroes_gradients = False
        # The name of a parameter whose update omitted a stale gradient, which a plain loop would have included.
        self.discarded: str | None = None
        # The name of a parameter that is skipped in this step, although a plain loop would give it a gradient of zeros.
        self.skipped_name: str | None = None
        self.num_optimizer_steps = 0
        self._scale = 1.0
        self._norm: float | None = None
        self.digest = ""
        self.not_finite: NotFinite | None = None
        self.was_update_rejected = False
        for number, optimizer in enumerate(state.optimizers):
            _call_before_step(
                optimizer, partial(self._before_optimizer_step, number), may_use_hook=not state.is_sharded
            )
            self._observe_zero_grad(optimizer)
        for parameter in self._parameters:
            parameter.grad = None

    def watch_stale_gradients(self) -> None:
        """Detect stale gradients, to which a plain loop would add the gradient of the step's first shard.

        They stay in place until the backward pass reaches them, because the inner loop may still clear them.
        """
        for index, parameter in enumerate(self._parameters):
            if parameter.grad is not None and parameter.requires_grad:
                self._stale_gradient_hooks[index] = parameter.register_hook(partial(self._drop_stale_gradient, index))
            else:
                parameter.grad = None

    def write_contribution(
        self, area: Area, results: Results, unit_weight: float, is_first: bool, is_last: bool
    ) -> None:
        """Scale a micro-batch's gradient by ``results.weight / unit_weight``, and move it to ``area``.

        The gradients of a shard's micro-batches are summed.
        """
        for index in list(self._stale_gradient_hooks):
            self._stale_gradient_hooks.pop(index).remove()
            self._parameters[index].grad = None
        if is_first:
            self._sparse.begin_shard()
        factor = results.weight / unit_weight
        gradients: list[Tensor | None] = [None] * len(self._area_positions)
        for index, parameter in enumerate(self._parameters):
            gradient = parameter.grad
            parameter.grad = None
            if gradient is not None and index in self._area_positions and not gradient.is_sparse:
                gradients[self._area_positions[index]] = gradient if factor else None
            else:
                results.without_gradient.append(index)
                if gradient is not None and factor:
                    self._sparse.add(index, gradient, factor)
            if not parameter.requires_grad:
                results.frozen.append(index)
        if is_last:
            self._sparse.end_shard(results)
        if is_first:
            area.store(gradients)
        else:
            area.add(gradients, factor)
        if not is_first or factor == 0:
            # `add` has applied the factor, and a micro-batch without weight has stored zeros.
            factor = 1
        if not (is_last and results.num_samples):
            area.scale(factor)
        elif area.on_gradient and not (area.is_on_device or self._needs_exact_norms):
            # This gradient needs no pass for scaling, and on a CPU, one only for its norm would slow the step down.
            results.norms[0] = math.hypot(area.estimate_norm() * factor, results.sparse_norm)
            area.scale(factor)
            area.pending_check = partial(self._scale_and_measure, area, factor, results)
        else:
            self._scale_and_measure(area, factor, results)

    def _scale_and_measure(self, area: Area, factor: float, results: Results) -> None:
        def record(norms: list[float]) -> None:
            norm = math.hypot(*norms) * factor
            results.norms[0] = math.hypot(norm, results.sparse_norm)
            if not math.isfinite(norm):
                results.not_finite = _UNLOCATED if area.is_on_device else area.find_not_finite()

        def record_scale(scale: list[float]) -> None:
            results.loss_scale = scale[0]

        if area.is_on_device:
            self._reads.add(area.device_norms(self._needs_exact_norms), record)
            area.scale(factor)
        else:
            record([area.measure_and_scale(factor)])
        if self._scaler:
            # `get_scale` would wait for the device.
            self._reads.add(pytorch.loss_scale(self._scaler), record_scale)

    def receive(
        self,
        area: Area,
        norm: float | None,
        shards: Sequence[Sequence[Results]],
        scale: float,
        step: int,
        rows: Callable[[int], list[int]],
    ) -> None:
        """Set each ``.grad`` to the mean in ``area`` times ``scale``. ``rows`` returns the samples of a shard."""
        self._step = step
        self._norm = norm
        results = [result for shard in shards for result in shard if result.num_samples] or shards[0]
        self._scale = scale
        if self._norm is not None and self._norm * self._scale < _SAFE_NORM:
            area.multiply(self._scale)
            problem_in_sum = ""
        else:
            problem_in_sum = area.scale_and_check(self._scale)
        sparse_problem = self._sparse.receive([shard[-1] for shard in shards], self._scale)
        problem_in_sum = problem_in_sum or sparse_problem
        problems = [problem_in_sum if shard[-1].not_finite == _UNLOCATED else shard[-1].not_finite for shard in shards]
        affected = [number for number, problem in enumerate(problems) if problem]
        if affected:
            first = affected[0]
            self.not_finite = NotFinite(problems[first], shard=first, rows=rows(first), num_others=len(affected) - 1)
        elif problem_in_sum:
            self.not_finite = NotFinite(problem_in_sum, shard=None, rows=[], num_others=0)
        # As in a plain loop, optimizers skip a parameter without a gradient: no momentum or weight decay applies.
        outside_area = set.intersection(*(set(result.without_gradient) for result in results))
        unused = outside_area - self._sparse.means.keys()
        if self._zeroes_gradients and unused & self._had_gradient:
            self.skipped_name = self._named[min(unused & self._had_gradient)][0]
        self._had_gradient |= set(range(len(self._parameters))) - unused
        frozen = set(results[-1].frozen)
        is_skipped = self.skips_update()
        for index, parameter in enumerate(self._parameters):
            # Sync `requires_grad`: a rank that computed no shard has not run the inner loop, which may have changed it.
            is_trainable = index not in frozen
            if parameter.requires_grad != is_trainable:
                parameter.requires_grad_(is_trainable)
            if is_skipped or index in unused:
                parameter.grad = None
            elif index in outside_area:
                set_gradient(parameter, self._sparse.means[index].to(self._state.update_dtype(index)))
            else:
                gradient = area.gradient(self._area_positions[index])
                # As in a plain loop, the sum is dense if any micro-batch's gradient is.
                sparse = self._sparse.means.get(index)
                set_gradient(parameter, gradient if sparse is None else gradient.add_(sparse.to(gradient.dtype)))

    def skips_update(self) -> bool:
        """Return whether this step's gradient is withheld from the optimizers."""
        return self._is_skipping or (self.not_finite is not None and self._policy == "skip")

    def allow_skipping(self, needs_exact_norms: bool) -> None:
        """Make ``optimizer.step()`` do nothing in a step that the rank's verdict skips."""
        self._needs_exact_norms = needs_exact_norms
        for number, optimizer in enumerate(self._optimizers):
            _wrap_step(optimizer, partial(self._step_unless_skipping, number))

    def follow(self, verdict: JsonObject) -> None:
        """Carry out the rank's verdict on this step."""
        self._verdict = verdict
        self._is_skipping = bool(verdict.get("skipped"))
        if not self._is_skipping:
            return
        self.not_finite = None
        # Unlike None, zeros work with a GradScaler, and with code that reads or applies the gradients itself.
        for parameter in self._parameters:
            if parameter.grad is not None:
                local(parameter.grad).zero_()

    def status(self) -> JsonObject:
        """Return the fields of the rank's status that describe this step's gradient."""
        # The program or its GradScaler may have skipped the update by itself.
        was_skipped = self.not_finite is not None and (self._policy != "stop" or not self._stepped_optimizers)
        return {
            "gradient_scale": self._scale if math.isfinite(self._scale) else None,
            "gradient_norm": self._norm if self._norm is not None and math.isfinite(self._norm) else None,
            "gradient_digest": self.digest,
            "sparse_gradient": self._sparse.summary,
            "skipped": vars(self.not_finite) if was_skipped else None,
            "verdict": self._verdict,
            "learning_rate": self._learning_rate,
        }

    def are_parameters_modified(self) -> bool:
        """Return whether an optimizer has stepped, or a parameter was changed in place, since this step began."""
        return bool(self._stepped_optimizers) or self._versions != self._current_versions()

    def begin_step(self) -> None:
        """Reset the per-step state."""
        self._versions = self._current_versions()
        self._stepped_optimizers = set()
        self._dropped = set()
        self.not_finite = self.discarded = None
        self.was_update_rejected = False

    def check_update(self) -> None:
        """Raise an error if the update that has just ended turns out to differ from that of a plain loop."""
        self._is_skipping = False
        stale_gradients = [self._parameters[index].grad for index in self._dropped]
        if (
            self.discarded
            and stale_gradients
            and all(gradient is None or not stored_values(local(gradient)).any() for gradient in stale_gradients)
        ):
            raise self._accumulation_error()
        if (
            self.not_finite
            and self._policy == "stop"
            and any(local(parameter).isnan().any() for parameter in self._parameters)
        ):
            raise self.not_finite.to_error(self._step)

    def end_step(self, keep_unused: bool) -> None:
        """Release the mean, whose memory the next step overwrites. Gradients that no optimizer used can be kept."""
        unused = {
            index
            for number, optimizer in enumerate(self._optimizer_states)
            if keep_unused and number not in self._stepped_optimizers and not self.not_finite
            for index in optimizer.parameter_indices()
        }
        for index, parameter in enumerate(self._parameters):
            is_unused = index in unused and pytorch.tensor_version(parameter) == self._versions[index]
            gradient = parameter.grad if is_unused else None
            parameter.grad = None if gradient is None else gradient.to(parameter.dtype, copy=True)

    def _current_versions(self) -> list[int]:
        return [pytorch.tensor_version(parameter) for parameter in self._parameters]

    def _step_unless_skipping(self, number: int, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not self._is_skipping:
            return step(*args, **kwargs)
        self._count_optimizer_step(number)
        closure = args[0] if args else kwargs.get("closure")
        return closure() if callable(closure) else None

    def _before_optimizer_step(self, number: int) -> None:
        indices = self._optimizer_states[number].parameter_indices()
        if self._is_skipping:
            # The program has stored the method before it was wrapped.
            for index in indices:
                self._parameters[index].grad = None
        if dropped := self._dropped.intersection(indices):
            self.discarded = self._named[min(dropped)][0]
            if self._clears_gradients:
                self.was_update_rejected = True
                raise self._accumulation_error()
        # The program may have replaced the non-finite values itself.
        if self.not_finite and self._policy == "stop":
            gradients = (self._parameters[index].grad for index in indices)
            if any(gradient is not None and not _is_finite(gradient) for gradient in gradients):
                self.was_update_rejected = True
                raise self.not_finite.to_error(self._step)
        if self._sparse.means:
            self._optimizer_states[number].require_suitable_gradients(self._sparse.means)
        self._count_optimizer_step(number)

    def _count_optimizer_step(self, number: int) -> None:
        if not self._stepped_optimizers:
            rate = self._optimizers[number].param_groups[0].get("lr")
            if isinstance(rate, Tensor) and rate.numel() == 1 and not is_on_device(rate.device):
                rate = rate.item()
            self._learning_rate = rate if isinstance(rate, float) and math.isfinite(rate) else None
        self._stepped_optimizers.add(number)
        self.num_optimizer_steps += 1

    def _accumulation_error(self) -> RuntimeError:
        return RuntimeError(
            f"{self.discarded} already had a gradient when the inner loop began, which muster.Run cannot accumulate. To"
            " update every N batches, multiply batch_size and shards by N, and step the optimizer in every step. To"
            " discard the gradient, call optimizer.zero_grad(). To add a term that does not depend on the samples, call"
            " its backward() after the inner loop"
        )

    def _observe_zero_grad(self, optimizer: Optimizer) -> None:
        """Record whether the loop clears gradients by filling them with zeros, which is the default in PyTorch 1."""
        original = optimizer.zero_grad
        default = getattr(inspect.signature(original).parameters.get("set_to_none"), "default", True)

        def zero_grad(*args: Any, **kwargs: Any) -> None:
            self._clears_gradients = True
            set_to_none = args[0] if args else kwargs.get("set_to_none", default)
            if not set_to_none:
                self._zeroes_gradients = True
            original(*args, **kwargs)

        optimizer.zero_grad = zero_grad  # type: ignore[method-assign]

    def _drop_stale_gradient(self, index: int, _: Tensor) -> None:
        self._stale_gradient_hooks.pop(index).remove()
        stale_gradient = self._parameters[index].grad
        if stale_gradient is not None and stored_values(stale_gradient).any():
            self._dropped.add(index)
            stale_gradient.zero_()


def _is_finite(gradient: Tensor) -> bool:
    return bool(stored_values(local(gradient)).isfinite().all())


def _call_before_step(optimizer: Optimizer, callback: Callable[[], None], may_use_hook: bool) -> None:
    """Call ``callback`` before each ``optimizer.step()``. PyTorch 1 has no hook for this."""
    if may_use_hook and pytorch.step_pre_hooks.exists(optimizer):
        optimizer.register_step_pre_hook(lambda *_: callback())
        return

    def wrapper(step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        callback()
        return step(*args, **kwargs)

    _wrap_step(optimizer, wrapper)


def _wrap_step(optimizer: Optimizer, wrapper: Callable[..., Any]) -> None:
    """Replace ``optimizer.step`` with ``wrapper``, whose first argument is the original method."""
    original = optimizer.step

    def step(_: Optimizer, *args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    # Copy the attributes with which schedulers mark a wrapped method, because they warn if those are missing.
    vars(step).update({key: value for key, value in vars(original).items() if key != "__wrapped__"})
    optimizer.step = MethodType(step, optimizer)  # type: ignore[method-assign]
