"""The training state of an Accelerate script, including its moving averages."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from muster._serialize import dumps, loads
from muster._state.appendix import RECORD_OVERHEAD_BYTES, Appendix
from muster._state.state import State, Unfreezable
from muster._state.variables import SavedVariables
from muster._tensors import traversal
from muster._types import StateDict

# The list of tensors in the moving averages of diffusers and torch_ema.
_SHADOWS = "shadow_params"


class Notes:
    """Values that are saved with the state, but are neither hashed nor compared between ranks."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}
        self.variables = SavedVariables()
        self.appendix = Appendix(self._collect, reserve_bytes=0)

    def state_dict(self) -> StateDict:
        return {}

    def load_state_dict(self, state_dict: StateDict) -> None:
        records = list(map(loads, self.appendix.records))
        self.values = records[0] if records else {}
        self.variables.load(dict(records[1:]))

    def _collect(self, free_bytes: int) -> list[bytes]:
        values = dumps(self.values)
        return [values, *self.variables.collect(free_bytes - len(values) - RECORD_OVERHEAD_BYTES)]


class MovingAverage(Optimizer):
    """Holds tensors as optimizer state, which is neither serialized in each step nor sent with the gradients."""

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Do nothing: the script updates the tensors."""


class _Average:
    """A moving average without its tensors, which ``storage`` holds as the state of any trained parameter."""

    def __init__(self, average: Any, anchor: Tensor) -> None:
        self._average = average
        self._anchor = anchor
        self.storage = MovingAverage([anchor], {})
        self.to_storage()

    def to_storage(self) -> None:
        shadows = getattr(self._average, _SHADOWS)
        self.storage.state[self._anchor] = {f"average_{index}": tensor for index, tensor in enumerate(shadows)}
        # The run would keep this gradient for an optimizer that has not stepped.
        self._anchor.grad = None

    def from_storage(self) -> None:
        state = self.storage.state[self._anchor]
        setattr(self._average, _SHADOWS, [state[f"average_{index}"] for index in range(len(state))])

    def state_dict(self) -> StateDict:
        return {key: value for key, value in self._average.state_dict().items() if key != _SHADOWS}

    def load_state_dict(self, state_dict: StateDict) -> None:
        self._average.load_state_dict({**state_dict, _SHADOWS: getattr(self._average, _SHADOWS)})
        self.from_storage()


class ScriptState(State):
    """A state that keeps moving averages in the shared memory, and that can undo a repeated part of the script."""

    def __init__(
        self, parts: Sequence[object], reserve_bytes: int, unfreeze: Unfreezable | Iterable[Unfreezable]
    ) -> None:
        parameters = (each for part in parts if isinstance(part, nn.Module) for each in traversal.parameters(part))
        if (anchor := next((each for each in parameters if each.requires_grad), None)) is None:
            raise ValueError("no prepared model has a trainable parameter; pass the model to accelerator.prepare")
        parts = [_Average(part, anchor) if _is_average(part) else part for part in parts]
        self._averages = [part for part in parts if isinstance(part, _Average)]
        super().__init__([*parts, *(average.storage for average in self._averages)], reserve_bytes, unfreeze)
        self._update_averages()

    def save(self) -> None:
        for average in self._averages:
            average.to_storage()
        super().save()
        self._update_averages()

    def detach(self, memory_file: int) -> None:
        super().detach(memory_file)
        self._update_averages()

    def revert(self) -> None:
        """Discard the changes since :meth:`detach`, without writing to the memory, which the rank may be reading."""
        for weight in self._weights:
            weight.load()
        saved, _ = self._object_area.read()
        self.buffers.load(self._buffer_views, saved["buffers"])
        self._appendix.decode(self._object_area.after_pickles())
        self._load_fields(saved)

    def _check(self) -> None:
        if thawed := [parameter for parameter in self._undeclared if parameter.requires_grad]:
            raise RuntimeError(
                f"{self._name_of(id(thawed[0]))} was frozen when training began, but is now trainable; pass the model"
                " to accelerator.register_for_checkpointing too, so that all of its parameters are saved"
            )
        super()._check()

    def _update_averages(self) -> None:
        for average in self._averages:
            average.from_storage()


def _is_average(part: Any) -> bool:
    return isinstance(getattr(part, _SHADOWS, None), list) and _SHADOWS in part.state_dict()
