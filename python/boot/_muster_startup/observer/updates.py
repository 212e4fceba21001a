"""Describes an optimizer's step by sketches: a few numbers per tensor that roughly preserve distances."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn

_SKETCH_LENGTH = 32
# Of a larger tensor, only a fixed selection of elements is measured, so that no copy of the model is needed.
_MAX_ELEMENTS = 1 << 14

# The parts that `torch.compile` and activation checkpointing insert into a parameter's name.
_WRAPPER_NAMES = ("_orig_mod", "_checkpoint_wrapped_module")

# Adam turns the rounding error of a gradient near zero into a full step. An element's change therefore counts less if
# its gradient is below these fractions of the typical one in its tensor, or in the model.
_SMALL_IN_TENSOR = 0.1
_SMALL_IN_MODEL = 0.01


class Update:
    """One step of an optimizer. All processes must measure it, because a sharded tensor is gathered."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        """Remember the weights before the step."""
        optimized = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        self._parameters = {
            _plain_name(name): parameter
            for name, parameter in nn.Module.named_parameters(model)
            if id(parameter) in optimized and parameter.requires_grad and parameter.numel()
        }
        self._before = {name: _elements(parameter) for name, parameter in self._parameters.items()}

    def describe(self) -> list[dict[str, Any]]:
        """After the step, return a Rust ``TensorUpdate`` for each gradient, or none if a value is not finite."""
        parameters = self._parameters
        gradients = {name: _elements(each.grad) for name, each in parameters.items() if each.grad is not None}
        changes = {name: _elements(parameters[name]) - self._before[name] for name in gradients}
        if not gradients or not all(each.isfinite().all() for each in [*gradients.values(), *changes.values()]):
            return []
        small_in_model = _SMALL_IN_MODEL * _typical(torch.cat(list(gradients.values())))
        tensors = []
        for name, gradient in gradients.items():
            small = max(_SMALL_IN_TENSOR * _typical(gradient), small_in_model, 1e-100)
            importance = gradient.square() / (gradient.square() + small**2)
            weights = self._before[name]
            tensors.append(
                {
                    "name": name,
                    "weights": _sketch(weights),
                    "gradient": _sketch(gradient),
                    "change": _sketch(changes[name] * importance),
                    "resolution": torch.finfo(parameters[name].dtype).eps * float((weights * importance).norm()),
                }
            )
        return tensors


def _plain_name(name: str) -> str:
    return ".".join(part for part in name.split(".") if part not in _WRAPPER_NAMES)


def _elements(tensor: Any) -> Tensor:
    """Return a copy of the measured elements of a tensor, which do not depend on how it is sharded."""
    values = tensor.detach()
    if hasattr(values, "full_tensor"):
        values = values.full_tensor()
    values = values.to_dense()
    if values.is_complex():
        values = torch.view_as_real(values)
    values = values.reshape(-1)
    if len(values) > _MAX_ELEMENTS:
        generator = torch.Generator().manual_seed(0)
        indices = torch.randint(len(values), (_MAX_ELEMENTS,), generator=generator, device="cpu")
        values = values[indices.to(values.device)]
    return values.cpu().to(torch.float64, copy=True)


def _typical(values: Tensor) -> float:
    return float(values.norm()) / math.sqrt(len(values))


def _sketch(values: Tensor) -> list[float]:
    """Return a count sketch."""
    signs = torch.empty_like(values).bernoulli_(generator=torch.Generator().manual_seed(0)) * 2 - 1
    padded = nn.functional.pad(signs * values, (0, -len(values) % _SKETCH_LENGTH))
    return padded.reshape(-1, _SKETCH_LENGTH).sum(0).tolist()
