"""The private names and patches of ``DistributedDataParallel``. All are verified on use."""

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from muster._internals.library import Field
from muster._internals.pytorch import TORCH

CONSTRUCTOR = TORCH.patch("__init__", of=DistributedDataParallel)
# Pairs of a hook and its state.
communication_hooks: Field[list[tuple[object, object]]] = TORCH.field("_comm_hooks")


def has_reducer(wrapper: DistributedDataParallel) -> bool:
    """Return whether a wrapper sums its gradients in buckets, and not in compiled code or in one delayed call."""
    return hasattr(wrapper, "reducer") and not TORCH.get(wrapper, "_use_python_reducer")


def reduced_parameters(wrapper: DistributedDataParallel) -> list[Tensor]:
    """Return the parameters that were trainable when a wrapper was created, in the model's order."""
    buckets = TORCH.get(wrapper.reducer, "_get_zeros_like_grad_buckets")()
    reduced = {id(parameter) for bucket in buckets for parameter in bucket.parameters()}
    return [parameter for parameter in wrapper.module.parameters() if id(parameter) in reduced]


def freeze_buckets(wrapper: DistributedDataParallel, reduced: list[Tensor]) -> None:
    """Replace a wrapper's reducer with one whose final buckets have the reverse order of the parameters.

    A reducer can be made to rebuild its buckets at once, but only in the order in which it got the parameters.
    """
    hooks = communication_hooks(wrapper)
    hook_name = TORCH.get(wrapper, "_get_ddp_logging_data")().get("comm_hook")
    is_reduced = set(map(id, reduced))
    was_trainable = {parameter: parameter.requires_grad for parameter in wrapper.module.parameters()}
    for parameter in was_trainable:
        parameter.requires_grad_(id(parameter) in is_reduced)
    parameters, are_sparse = (each[::-1] for each in TORCH.get(wrapper, "_build_params_for_reducer")())
    names = TORCH.get(wrapper, "_build_debug_param_to_name_mapping")(parameters)
    TORCH.get(wrapper, "_remove_autograd_hooks")()
    TORCH.get(wrapper, "_ddp_init_helper")(parameters, are_sparse, names, wrapper.static_graph)
    for parameter, requires_grad in was_trainable.items():
        parameter.requires_grad_(requires_grad)
    if wrapper.static_graph:
        wrapper.static_graph = False
        TORCH.get(wrapper, "_set_static_graph")()
    TORCH.get(wrapper.reducer, "_push_all_rebuilt_params")()
    TORCH.get(wrapper.reducer, "_rebuild_buckets")()
    communication_hooks.set(wrapper, [])
    for hook, state in hooks:
        wrapper.register_comm_hook(state, hook)  # type: ignore[arg-type]
    for kind in dist.BuiltinCommHookType.__members__.values():
        if str(kind) == hook_name:
            TORCH.get(wrapper, "_register_builtin_comm_hook")(kind)


def reduce_gradients(wrapper: DistributedDataParallel, reduced: list[Tensor]) -> None:
    """Average the gradients that ``no_sync`` has held back, with the bits that a backward pass would give them."""
    with torch.enable_grad():
        outputs = [parameter.view_as(parameter) for parameter in reduced if parameter.grad is not None]
    if outputs:
        searches_graph = wrapper.find_unused_parameters and not wrapper.static_graph
        wrapper.reducer.prepare_for_forward()
        wrapper.reducer.prepare_for_backward(outputs if searches_graph else [])
        # Adding a negative zero changes no bit.
        torch.autograd.backward(outputs, [output.new_full((), -0.0).expand_as(output) for output in outputs])
