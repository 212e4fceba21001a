"""Lets autograd sum the two gradients of a large tied weight in place.

A language model often shares its embedding with its output layer. Autograd adds the embedding's gradient to that of the
output layer in place only if the latter owns its storage. A linear layer's gradient is a transposed view, so the sum
would take a third tensor of the size of the embedding. The values are the same either way.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn

_MIN_BYTES = 32 << 20
# The graph of a linear layer has at most a reshape and a product above the transpose of its weight.
_MAX_DEPTH = 3


def find_tied_layers(models: Sequence[nn.Module]) -> list[nn.Linear]:
    """Return the linear layers with a large weight that another module also has."""
    if not hasattr(getattr(torch, "compiler", None), "is_compiling"):
        # The hook requires PyTorch 2.3 or later.
        return []
    modules = list({id(module): module for model in models for module in model.modules()}.values())
    counts = Counter(id(parameter) for module in modules for parameter in module.parameters(recurse=False))
    return [
        module
        for module in modules
        if type(module) is nn.Linear
        and counts[id(module.weight)] > 1
        and module.weight.numel() * module.weight.element_size() >= _MIN_BYTES
    ]


@contextmanager
def summing_in_place(layers: Sequence[nn.Linear]) -> Iterator[None]:
    """Make the weight gradients of ``layers`` own their storage, for the forward passes within this context."""
    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_hook(_on_forward))
        yield


def _on_forward(layer: nn.Linear, _: Any, output: Any) -> None:
    # `torch.compile` traces this hook, and cannot inspect the graph.
    if torch.compiler.is_compiling():
        return
    nodes = [output.grad_fn] if isinstance(output, Tensor) and output.grad_fn else []
    for _ in range(_MAX_DEPTH):
        for node in nodes:
            if any(getattr(parent, "variable", None) is layer.weight for parent, _ in node.next_functions):
                node.register_hook(_drop_view_base)
                return
        nodes = [parent for node in nodes for parent, _ in node.next_functions if parent]


def _drop_view_base(gradients: Sequence[Any], _: Any) -> tuple[Any, ...]:
    # Unlike a view, the result of `.data` does not keep the base tensor alive.
    return tuple(
        gradient.data if type(gradient) is Tensor and not gradient.requires_grad else gradient for gradient in gradients
    )
