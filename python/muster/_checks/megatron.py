"""Refuses the objects of Megatron-Core whose state a run would lose."""

import sys
from collections.abc import Sequence

from torch import nn

from muster._tensors import traversal

_REMEDY = "use MegatronState from examples/megatron in Muster's repository, with `muster run --group-size K`"
# By the name of a base class. All of Megatron's optimizers, including those that wrap others, have the first.
_PROBLEMS = {
    "MegatronOptimizer": "whose state_dict can omit the main weights and Adam's moments",
    "OptimizerParamScheduler": "whose load_state_dict adds to its count of steps instead of restoring it",
}


def reject_megatron(parts: Sequence[object]) -> None:
    """Reject Megatron's optimizers and scheduler, and a model whose gradients are in Megatron's buffers."""
    for part in parts:
        for base in type(part).__mro__:
            if problem := _PROBLEMS.get(base.__name__):
                raise TypeError(f"muster.Run does not support Megatron's {type(part).__name__}, {problem}; {_REMEDY}")
    if "megatron.core" not in sys.modules:
        return
    # This finds a program that passes the PyTorch optimizer inside Megatron's, a wrapper of its own, or no optimizer.
    for model in (part for part in parts if isinstance(part, nn.Module)):
        for name, parameter in traversal.named_parameters(model):
            if getattr(parameter, "main_grad", None) is not None:
                raise TypeError(
                    f"muster.Run does not support a model in Megatron's DistributedDataParallel: the gradient of {name}"
                    f" is in main_grad, where Muster would neither average nor save it; {_REMEDY}"
                )
