"""Errors for programs whose results would depend on the size of an elastic group."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.distributed import ProcessGroup
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

from muster._groups.members import Members
from muster._groups.state import GroupState
from muster._internals import distributed, operators, sharding
from muster._state.optimizer_slots import ELEMENTWISE

_PURE_FSDP = "apply only fully_shard, to the whole model, with a one-dimensional mesh of WORLD_SIZE processes"

# A length that vector instructions cover entirely, and one that they do not.
_TRIAL_LENGTH = 256
_TRIAL_PART_LENGTH = 7
_TRIAL_STEPS = 3


def refusal(feature: str, advice: str) -> RuntimeError:
    """Return the error for an unsupported feature."""
    return RuntimeError(_describe(feature, advice))


def gradient_refusal() -> RuntimeError:
    """Return the error for the use of a micro-batch's gradient, which has already been added to others."""
    return refusal(
        "using .grad in the inner loop, or several backward passes per micro-batch",
        "call backward() once, on the sum of the losses, and read or clip gradients after the inner loop",
    )


def elastic_problems(state: GroupState, members: Members) -> Iterator[str]:
    """Yield the reasons why a model or its optimizers cannot be used in an elastic group."""
    if not hasattr(FSDPModule, "set_custom_reduce_scatter"):
        yield _describe(f"PyTorch {torch.__version__}, which lacks set_custom_reduce_scatter", "upgrade it")
        return
    yield from _layout_problems(state, members)
    for optimizer in state.optimizers:
        yield from optimizer_problems(optimizer)


def optimizer_problems(optimizer: Optimizer) -> Iterator[str]:
    """Yield the reasons why an element's update could depend on how its parameter is divided."""
    kind = type(optimizer)
    if kind not in ELEMENTWISE:
        names = ", ".join(each.__name__ for each in ELEMENTWISE)
        yield _describe(f"{kind.__name__}, which may combine the elements of a parameter", f"use one of {names}")
        return
    trials = {}
    for group in optimizer.param_groups:
        # A warm-up may start with a learning rate of 0.
        options = {**group, "params": None, "param_names": None, "initial_lr": None, "lr": 0.013}
        for parameter in filter(lambda each: each.requires_grad, group["params"]):
            trials[repr(options), parameter.dtype, parameter.device] = options
    for (_, dtype, device), options in trials.items():
        # Some of these kernels differ in so few elements that a trial could miss them.
        is_known = device.type == "cpu" and (options.get("fused") or dtype != torch.float32)
        if is_known or rounds_by_position(kind, options, dtype, device):
            name = f"fused {kind.__name__}" if options.get("fused") else kind.__name__
            yield _describe(
                f"{name} for {dtype} on {device.type}, whose rounding can depend on the size of a member's part",
                "use fused=False and float32 parameters, with a MixedPrecisionPolicy to compute in 16 bits",
            )


def rounds_by_position(kind: Any, options: dict[str, Any], dtype: torch.dtype, device: torch.device) -> bool:
    """Return whether an optimizer gives a vector other values, or another state, than it gives the vector's parts."""
    generator = torch.Generator().manual_seed(0)
    values = torch.randn(1 + _TRIAL_STEPS, _TRIAL_LENGTH, generator=generator, device="cpu").to(device, dtype)

    def train(length: int) -> Tensor:
        parts = [part.clone() for part in values[0].split(length)]
        optimizer = kind([{**options, "params": parts}])
        for gradients in values[1:]:
            for part, gradient in zip(parts, gradients.split(length), strict=True):
                part.grad = gradient.clone()
            optimizer.step()
        keys = [key for key, value in optimizer.state[parts[0]].items() if torch.is_tensor(value) and value.dim()]
        return torch.cat([*parts, *(optimizer.state[part][key] for key in keys for part in parts)])

    return not torch.equal(train(_TRIAL_LENGTH), train(_TRIAL_PART_LENGTH))


@contextmanager
def refusing_all_reduce() -> Iterator[None]:
    """Refuse ``dist.all_reduce`` among members, which would combine the shards that happen to run together."""
    patch = distributed.all_reduce_patch()
    original = patch.current()

    def allreduce(group: ProcessGroup, *args: Any, **kwargs: Any) -> Any:
        if group.size() > 1:
            raise refusal("all_reduce in the inner loop", "use step.weigh for token counts, and run.log for metrics")
        return original(group, *args, **kwargs)

    # A dispatch mode would slow down every operation of the model, and disable torch.compile.
    with patch.installed(allreduce):
        yield


class UnavailableGradient(Tensor):
    """Stands for a member's part of ``.grad`` in the inner loop. It has no memory, and refuses every operation."""

    def __new__(cls, like: Tensor) -> "UnavailableGradient":
        return operators.without_storage(cls, like)

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        raise gradient_refusal()


class UpdateGuard(operators.TorchDispatchMode):
    """Raises an error for an operation on sharded tensors whose result depends on the number of their parts."""

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is torch.ops.c10d.allreduce_.default and args[0][0].is_floating_point():
            raise refusal("all_reduce of floating-point values", "use run.clip_grad_norm_, run.means or step.sums")
        result = func(*args, **(kwargs or {}))
        outputs = result if isinstance(result, list | tuple) else [result]
        for output in outputs:
            if isinstance(output, DTensor):
                _check_output(func, output)
        return result


def _check_output(operation: Any, output: DTensor) -> None:
    for placement in output.placements:
        is_partial_float = placement.is_partial() and output.is_floating_point()
        if is_partial_float and placement.reduce_op not in ("min", "max"):  # type: ignore[attr-defined]
            raise refusal(
                f"torch.nn.utils.clip_grad_norm_ and other sums over a sharded tensor (here {operation}), whose"
                " rounding depends on the size of the group",
                "clip with run.clip_grad_norm_(model.parameters(), max_norm), and compute other sums on full_tensor()",
            )
        if placement.is_shard() and torch.Tag.nondeterministic_seeded in operation.tags:
            raise refusal(
                f"random values for a sharded tensor (here {operation}), which depend on the size of the group",
                "draw a whole tensor, and split it with distribute_tensor",
            )


def _layout_problems(state: GroupState, members: Members) -> Iterator[str]:
    dimensions = {}
    for group in state.fsdp.parameter_groups():
        place = [getattr(group.mesh_info, key, None) for key in ("shard_mesh_rank", "shard_mesh_size")]
        if place == [members.position, members.size] and group.mesh_info.mesh.ndim == 1:
            dimensions.update({id(each.sharded_param): each.fsdp_placement.dim for each in group.fsdp_params})
        if group.gradient_divide_factor is not None or sharding.all_reduce_hook(group) is not None:
            yield _describe(
                "set_gradient_divide_factor and set_all_reduce_hook", "remove them, and set weights with step.weigh"
            )
    frozen = [(name, parameter) for name, parameter in state.frozen if isinstance(parameter, DTensor)]
    for name, parameter in [*state.parameters, *frozen]:
        if id(parameter) not in dimensions:
            yield _describe(f"the layout of {name}, which is not pure FSDP over all members", _PURE_FSDP)
        elif dimensions[id(parameter)] != 0:
            yield _describe(f"sharding {name} along a dimension other than 0", "remove shard_placement_fn")
    if members.data_size != members.size:
        yield _describe("a data_mesh that leaves out members", "pass the mesh given to fully_shard")


def _describe(feature: str, advice: str) -> str:
    return f"--elastic-group does not support {feature}; {advice}"
