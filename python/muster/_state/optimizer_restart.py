"""Measures whether an optimizer's updates depend on attributes that a restart would reset.

Such an optimizer is refused. An attribute that changes without a measured effect, such as a scratch tensor, is only
named in a warning during training.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from torch import Tensor
from torch.optim import Optimizer

from muster._random import restoring_generators
from muster._scan.digests import tensor_digests
from muster._scan.exclusions import Scope
from muster._scan.owners import root_owner
from muster._scan.scanner import Scanner
from muster._state.optimizer_copy import copy_optimizer
from muster._state.optimizer_modes import find_modes
from muster._tensors.sparse import stored_values


def changing_attributes(trial: Optimizer, names: Sequence[str]) -> list[str]:
    """Return those of the attributes that a second step changes. The first one may fill caches."""
    parameters = _trained(trial)
    scope = Scope.of_parts([trial, *parameters])
    scanner = Scanner([root_owner(trial, scope)], scope)
    for parameter in parameters:
        assert parameter.grad is not None
        stored_values(parameter.grad).fill_(0.5)
    # A matrix decomposition may fail on these gradients.
    with suppress(RuntimeError):
        type(trial).step(trial)
    changed = set()
    for owner, key in scanner.scan(is_full=True):
        # A nested change counts for the optimizer's attribute that leads to it.
        while parent := scanner.owners[owner].parent:
            owner, key = parent
        changed.add(key)
    return [name for name in names if name in changed]


def require_restartable(optimizer: Optimizer, stand_ins: Mapping[int, Tensor], names: Sequence[str]) -> None:
    """Raise an error if resetting one of these attributes changes the next update.

    ``stand_ins`` has a parameter that may be overwritten for the ``id`` of each real one.
    """
    # A step that fails on these gradients shows nothing. The attributes are still named during training.
    with suppress(RuntimeError):
        expected = _weights_after_two_steps(optimizer, stand_ins, reset=[])
        if _weights_after_two_steps(optimizer, stand_ins, reset=names) == expected:
            return
        is_deterministic = _weights_after_two_steps(optimizer, stand_ins, reset=[]) == expected
        if not is_deterministic:
            return
        causes = (name for name in names if _weights_after_two_steps(optimizer, stand_ins, reset=[name]) != expected)
        raise TypeError(
            f"{type(optimizer).__name__}.{next(causes, names[0])} changes in a step and affects the next update, but a"
            " restart would reset it; keep its values in the optimizer's state or param_groups"
        )


def _weights_after_two_steps(optimizer: Optimizer, stand_ins: Mapping[int, Tensor], reset: Sequence[str]) -> list[int]:
    """Return the digests of the weights. Between the steps, the attributes in ``reset`` get their initial values."""
    trial = copy_optimizer(optimizer, dict(stand_ins), fetched=[])
    for group in trial.param_groups:
        group.update(find_modes(optimizer).get("train", {}))
    parameters = _trained(trial)
    with restoring_generators(parameters):
        for parameter in parameters:
            parameter.data.normal_(std=0.02)
        _step(trial)
        # The initial values may refer to the state and the groups, which a restart restores.
        memo = {**stand_ins, id(optimizer.state): trial.state}
        memo.update(zip(map(id, optimizer.param_groups), trial.param_groups, strict=True))
        restarted = copy_optimizer(optimizer, memo, fetched=[])
        for name in reset:
            setattr(trial, name, getattr(restarted, name))
        _step(trial)
    return tensor_digests(parameters)


def _step(trial: Optimizer) -> None:
    for parameter in _trained(trial):
        assert parameter.grad is not None
        stored_values(parameter.grad).normal_()
    type(trial).step(trial)


def _trained(trial: Optimizer) -> list[Tensor]:
    return [parameter for group in trial.param_groups for parameter in group["params"] if parameter.grad is not None]
