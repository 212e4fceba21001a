"""Support for moving averages of the weights.

``torch_ema`` swaps its averages into the model for evaluating or saving it. ``ema_pytorch`` updates a frozen copy.
"""

import sys
from collections.abc import Iterable
from functools import cache, wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import nn

from muster._internals import others
from muster._state.weights import Weight
from muster._tensors import traversal
from muster._tensors.memory import num_bytes

_weights: WeakSet[Weight] = WeakSet()


def protect_from_swaps(weights: Iterable[Weight]) -> None:
    """Keep a swap out of the saved state, so that it can be interrupted, and can happen on only some ranks."""
    if average := _average_class():
        _weights.update(weights)
        _patch(average)


def space_for_averages(objects: Iterable[object]) -> int:
    """Return the bytes for the moving averages among ``objects``, and for the weights that they store during a swap."""
    average = _average_class()
    averages: list[Any] = [each for each in objects if average and isinstance(each, average)]
    return 2 * sum(num_bytes(tensor) for each in averages for tensor in each.shadow_params)


def averaged_models(models: Iterable[nn.Module]) -> list[nn.Module]:
    """Return the frozen copies in the ``ema_pytorch`` modules among the models' submodules."""
    modules = (module for model in models for module in traversal.modules(model))
    wrappers = [each for each in modules if any(_is_from_ema_pytorch(base) for base in type(each).__mro__)]
    copies = (getattr(each, "ema_model", None) for each in wrappers)
    return [each for each in copies if isinstance(each, nn.Module)]


def _is_from_ema_pytorch(cls: type) -> bool:
    return str(cls.__module__).startswith("ema_pytorch.")


def _average_class() -> type | None:
    return getattr(sys.modules.get("torch_ema"), "ExponentialMovingAverage", None)


@cache
def _patch(average: type) -> None:
    copy_patch, restore_patch = others.swap_patches(average)
    original_copy_to = copy_patch.current()
    original_restore = restore_patch.current()
    # The copies from `store` that have been restored. The original leaves them in its `state_dict`.
    restored: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()

    @wraps(original_copy_to)
    def copy_to(self: Any, parameters: Any = None) -> None:
        original_copy_to(self, _make_provisional(others.averaged_parameters(self, parameters)))

    @wraps(original_restore)
    def restore(self: Any, parameters: Any = None) -> None:
        if self.collected_params is None:
            self.collected_params = restored.get(self)
        original_restore(self, _make_provisional(others.averaged_parameters(self, parameters)))
        restored[self] = self.collected_params
        self.collected_params = None

    copy_patch.install(copy_to)
    restore_patch.install(restore)


def _make_provisional(parameters: list[Any]) -> list[Any]:
    members = set(map(id, parameters))
    for weight in _weights:
        if id(weight.parameter) in members and weight.is_in_shared_memory():
            weight.make_provisional()
    return parameters
