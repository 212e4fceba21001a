"""Detects training state that an optimizer keeps in plain attributes, which a restart would reset."""

from collections import deque
from collections.abc import Iterator, Mapping
from numbers import Number
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.optim import Optimizer

from muster._state.weights import tensor_fingerprints
from muster._tensors.dtensor import local

# PyTorch uses these only for new parameter groups and for warnings.
_IGNORED = ("defaults", "_opt_called", "_step_count", "_warned_capturable_if_run_uncaptured")


class OptimizerAttributes:
    """The numbers, strings, arrays and tensors in an optimizer's attributes, including those in containers."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        self._ignored = set(_IGNORED)
        if any(base.__module__.startswith("bitsandbytes.") for base in type(optimizer).__mro__):
            # This marks a setup that each process must repeat.
            self._ignored.add("initialized")
        self._initial = self._describe()

    def require_unchanged(self) -> None:
        """Raise an error if one of the values has changed, appeared or disappeared."""
        current = self._describe()
        for key in {**self._initial, **current}:
            if current.get(key, []) != self._initial.get(key, []):
                raise RuntimeError(
                    f"{type(self._optimizer).__name__}.{key} changed, but a restart would reset it; keep it in the"
                    " optimizer's state or param_groups"
                )

    def _describe(self) -> dict[str, list[Any]]:
        optimizer = self._optimizer
        saved = {id(part) for part in (optimizer.state, optimizer.param_groups, *optimizer.param_groups)}
        attributes = vars(optimizer).items()
        return {key: list(_fingerprints(value, saved)) for key, value in attributes if key not in self._ignored}


def _fingerprints(value: Any, skipped: set[int]) -> Iterator[Any]:
    """Yield a comparable value for each leaf. ``skipped`` has the ``id`` of the containers to leave out."""
    if isinstance(value, Number | str):
        # NaN is not equal to itself.
        yield repr(value)
    elif isinstance(value, np.ndarray):
        yield hash(value.tobytes())
    elif isinstance(value, Tensor) and not isinstance(value, nn.Parameter) and local(value).numel():
        yield tensor_fingerprints([local(value)])
    elif isinstance(value, Mapping | list | tuple | set | deque) and id(value) not in skipped:
        items = value.values() if isinstance(value, Mapping) else value
        skipped = skipped | {id(value)}
        for item in items:
            yield from _fingerprints(item, skipped)
