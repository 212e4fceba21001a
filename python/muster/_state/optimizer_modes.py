"""Optimizers with ``train()`` and ``eval()``, such as schedule-free ones, which convert the weights between two forms.

The mode and the weights must be saved together. A switch is therefore provisional until the state is next saved, and a
process that restarts before then repeats it.
"""

import copy
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch.optim import Optimizer

from muster._state.weights import Weight

# A key of the first parameter group. Each switch rounds the weights, so the ranks must agree on their number.
NUM_SWITCHES = "num_mode_switches"

# The values that a mode sets in each parameter group.
Flags = dict[str, Any]


def find_modes(optimizer: Optimizer) -> dict[str, Flags]:
    """Return the flags of ``"train"`` and ``"eval"``, by calling both on a copy without parameters, or else nothing."""
    if not all(hasattr(type(optimizer), name) for name in ("train", "eval")):
        return {}
    empty: dict[int, Any] = {id(group["params"]): [] for group in optimizer.param_groups}
    trial = copy.deepcopy(optimizer, {**empty, id(optimizer.state): defaultdict(dict)})
    groups = {}
    for name in ("train", "eval"):
        try:
            getattr(type(trial), name)(trial)
        except (AttributeError, IndexError):
            return {}
        groups[name] = dict(trial.param_groups[0])
    keys = [key for key, value in groups["train"].items() if value is not groups["eval"].get(key)]
    return {name: {key: group.get(key) for key in keys} for name, group in groups.items() if keys}


@contextmanager
def switching(optimizer: Optimizer, weights: Sequence[Weight], flags: Flags) -> Iterator[None]:
    """Have the optimizer convert provisional values in place of its parameters, unless it already has ``flags``."""
    groups = optimizer.param_groups
    if all(group.get(key) == value for group in groups for key, value in flags.items()):
        yield
        return
    with ExitStack() as stack:
        stand_ins = {}
        for weight in weights:
            if state := optimizer.state.get(weight.parameter):
                values = stand_ins[weight.parameter] = stack.enter_context(weight.changing_provisionally())
                optimizer.state[values] = state
                stack.callback(optimizer.state.pop, values)
        for group in groups:
            stack.callback(group.update, params=group["params"])
            group["params"] = [stand_ins.get(parameter, parameter) for parameter in group["params"]]
        yield
    if stand_ins:
        groups[0][NUM_SWITCHES] = groups[0].get(NUM_SWITCHES, 0) + 1
