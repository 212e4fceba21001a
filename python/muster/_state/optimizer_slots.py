"""Finds the tensors (slots) in an optimizer's state.

Most optimizers create their state lazily, so this module runs one trial step on a copy of the optimizer.
"""

import copy
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn, optim

from muster._memory import is_on_device
from muster._state.optimizer_modes import find_modes

# These optimizers are elementwise, so the trial step can use tiny stand-ins for the real parameters.
ELEMENTWISE = (
    optim.Adadelta,
    optim.Adagrad,
    optim.Adam,
    optim.Adamax,
    optim.AdamW,
    optim.ASGD,
    optim.NAdam,
    optim.RAdam,
    optim.RMSprop,
    optim.Rprop,
    optim.SGD,
)


class Slot(NamedTuple):
    """A tensor that an optimizer keeps for a parameter, such as Adam's ``exp_avg``."""

    parameter: Tensor
    key: str
    device: torch.device
    shape: torch.Size
    dtype: torch.dtype


def find_slots(optimizer: optim.Optimizer, trained: Collection[int], added: Sequence[Tensor] = ()) -> list[Slot]:
    """Return the slots of the parameters whose ``id`` is in ``trained``. ``added`` is treated as an extra group."""
    is_tiny = type(optimizer) in ELEMENTWISE
    parameters = [*parameters_of(optimizer), *added]
    proxies = _create_proxies(optimizer, parameters, trained, is_tiny)
    trial = copy.deepcopy(optimizer, proxies)
    try:
        if added:
            trial.add_param_group({"params": list(dict.fromkeys(proxies[id(parameter)] for parameter in added))})
        training_flags = find_modes(optimizer).get("train", {})
        for group in trial.param_groups:
            group.update(training_flags)
            if len(unique := list(dict.fromkeys(group["params"]))) < len(group["params"]):
                group["params"] = unique
        # Call the class's method: a scheduler may have patched the instance's `step` with a wrapper that steps the
        # original optimizer.
        type(trial).step(trial)
    except Exception as error:
        raise TypeError(
            f"{type(optimizer).__name__} cannot step on averaged gradients ({error}); use an optimizer that"
            " needs neither a closure nor sparse gradients, such as Adam"
        ) from error
    slots = []
    for parameter in parameters:
        # Adagrad creates state for frozen parameters too, which never changes.
        if id(parameter) not in trained:
            continue
        for key, value in sorted(trial.state[proxies[id(parameter)]].items()):
            if torch.is_tensor(value):
                shape = parameter.shape if is_tiny and value.dim() else value.shape
                slots.append(Slot(parameter, key, value.device, shape, value.dtype))
    return slots


def parameters_of(optimizer: optim.Optimizer) -> list[Tensor]:
    """Return the parameters of all groups."""
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _create_proxies(
    optimizer: optim.Optimizer, parameters: Sequence[Tensor], trained: Collection[int], is_tiny: bool
) -> dict[int, Any]:
    """Return the stand-ins for the parameters and their state in the copy, keyed by the ``id`` of the original."""
    proxies: dict[int, Any] = {}
    # Device memory is scarce, so parameters there share a stand-in if they have the same group and shape and no state.
    shared: dict[tuple[Any, ...], Tensor] = {}
    groups = {id(member): number for number, group in enumerate(optimizer.param_groups) for member in group["params"]}
    for parameter in parameters:
        is_trained = id(parameter) in trained
        state = optimizer.state.get(parameter, {})
        key: tuple[Any, ...] = (id(parameter),)
        if is_on_device(parameter.device) and not state:
            key = (groups.get(id(parameter)), is_trained, parameter.device, parameter.shape)
        if key not in shared:
            shared[key] = _create_proxy(parameter, is_trained, is_tiny)
        proxy = proxies[id(parameter)] = shared[key]
        if is_tiny and parameter.dim():
            # Any state that the parameter already has must shrink with it.
            for value in state.values():
                if torch.is_tensor(value) and value.shape == parameter.shape:
                    proxies[id(value)] = value.new_zeros(proxy.shape)
    return proxies


def _create_proxy(parameter: Tensor, is_trained: bool, is_tiny: bool) -> Tensor:
    """Return a parameter for the trial. A trainable one is float32, like master weights, and has a gradient."""
    shape = (2,) if is_tiny and parameter.dim() else parameter.shape
    if not is_trained:
        # Pages that are never written take no memory.
        return nn.Parameter(torch.empty(shape, dtype=parameter.dtype, device=parameter.device), requires_grad=False)
    if is_tiny:
        proxy = nn.Parameter(torch.ones(shape, dtype=torch.float32, device=parameter.device))
    else:
        proxy = nn.Parameter(parameter.data.to(torch.float32, copy=True))
    proxy.grad = torch.zeros_like(proxy)
    return proxy
