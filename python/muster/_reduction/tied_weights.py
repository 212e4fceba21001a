"""Lets autograd sum the two gradients of a large tied weight in place.

A language model often shares its embedding with its output layer. Autograd adds the embedding's gradient to that of the
output layer in place only if the latter owns its storage. A linear layer's gradient is a transposed view, so the sum
would take a third tensor of the size of the embedding. On a CPU, the output layer's gradient also moves to the gradient
area at once, which frees its memory for that of the embedding. The values are the same either way.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from muster._internals import pytorch
from muster._reduction.gradient_area import Area
from muster._tensors import traversal

if TYPE_CHECKING:
    from torch.autograd.graph import Node

_MIN_BYTES = 32 << 20
# The graph of a linear layer has at most a reshape and a product above the transpose of its weight.
_MAX_DEPTH = 3


def find_tied_layers(models: Sequence[nn.Module]) -> list[nn.Linear]:
    """Return the linear layers with a large weight that another module also has."""
    if not hasattr(getattr(torch, "compiler", None), "is_compiling"):
        # The hook requires PyTorch 2.3 or later.
        return []
    modules = list({id(module): module for model in models for module in traversal.modules(model)}.values())
    counts = Counter(id(parameter) for module in modules for parameter in traversal.parameters(module, recurse=False))
    return [
        module
        for module in modules
        if type(module) is nn.Linear
        and counts[id(module.weight)] > 1
        and module.weight.numel() * module.weight.element_size() >= _MIN_BYTES
    ]


@contextmanager
def summing_in_place(layers: Sequence[nn.Linear], area: Area | None) -> Iterator[None]:
    """Make the weight gradients of ``layers`` own their storage, for the forward passes within this context.

    ``area`` is the one to which gradients are being moved, if there is one.
    """
    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_hook(partial(_on_forward, hooks, area)))
        yield


def _on_forward(hooks: ExitStack, area: Area | None, layer: nn.Linear, _: object, output: Any) -> None:
    # `torch.compile` traces this hook, and cannot inspect the graph.
    if torch.compiler.is_compiling():
        return
    nodes = [output.grad_fn] if isinstance(output, Tensor) and output.grad_fn else []
    for _ in range(_MAX_DEPTH):
        for node in nodes:
            for parent, _ in node.next_functions:
                if parent is not None and getattr(parent, "variable", None) is layer.weight:
                    node.register_hook(_drop_view_base)
                    if area and len(node.next_functions) == 1:
                        # The graph may outlive the micro-batch, after which the area holds other values.
                        hooks.enter_context(node.register_hook(partial(_move_to_area, area, parent)))
                    return
        nodes = [parent for node in nodes for parent, _ in node.next_functions if parent]


def _drop_view_base(gradients: Sequence[Any], _: object) -> tuple[Any, ...]:
    # Unlike a view, the result of `.data` does not keep the base tensor alive.
    return tuple(
        gradient.data if type(gradient) is Tensor and not gradient.requires_grad else gradient for gradient in gradients
    )


def _move_to_area(area: Area, accumulator: "Node", gradients: Sequence[Any], _: object) -> tuple[Tensor] | None:
    (gradient,) = gradients
    if torch.compiler.is_compiling() or torch.is_grad_enabled() or type(gradient) is not Tensor or gradient.is_sparse:
        return None
    weight: Tensor = accumulator.variable  # type: ignore[attr-defined]
    if gradient.dtype != weight.dtype or not _only_becomes_grad(accumulator, weight):
        return None
    target = area.lend(weight)
    return None if target is None else (target.copy_(gradient),)


def _only_becomes_grad(accumulator: "Node", weight: Tensor) -> bool:
    """Return whether this backward pass sets a weight's ``.grad``, and gives the tensor to no code that may keep it."""
    # The area has one hook of its own.
    if weight.grad is not None or pytorch.gradient_hooks(weight) or len(pytorch.accumulation_hooks(weight) or ()) != 1:
        return False
    try:
        return pytorch.will_execute(accumulator)
    except RuntimeError:
        # PyTorch raises this within `torch.autograd.grad`.
        return False
